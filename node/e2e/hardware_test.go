package e2e

import (
	"vmctl/packaging/lab"
)

func (s cliLab) newShellGuest(h *lab.Host, name, address string, flags ...string) *lab.SerialShellGuest {
	s.t.Helper()
	g, err := lab.StartSerialShellGuest(s.t.Context(), h, name, address, files, flags...)
	s.must(err)
	return g
}
