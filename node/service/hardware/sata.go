package hardware

// LacksFlushFilter reports whether the installed QEMU cannot flush a disk after each write, which a SATA disk needs
// if it is a qcow2 image, or if the host forbids ptrace.
func (s *Service) LacksFlushFilter() bool { return s.Host.Info().Capabilities.LacksFlushFilter }
