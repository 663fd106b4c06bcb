package e2e

// cliLab extends bareLab, a lab without the test guest, with helpers that run vmctl on bareLab.host
// and use a guest's serial console. uuid selects the guest for the serial helpers.
type cliLab struct {
	*bareLab
	uuid string
}

func (s cliLab) vmctl(args ...string) string {
	s.t.Helper()
	out, err := s.host.RunVmctl(s.t.Context(), args...)
	s.must(err)
	return out
}
