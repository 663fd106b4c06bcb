package vm

import (
	"errors"
	"fmt"

	"vmctl/vm/specs"
)

// CleanUpAfterExit removes what a stopped guest left outside its state directory: taps, sockets
// and, unless keepRAMFile is set, the file that backs its RAM. Set keepRAMFile if that file now
// holds the replica of a guest that runs on the other host.
func CleanUpAfterExit(p Platform, s specs.Spec, l Layout, keepRAMFile bool) error {
	if isGuardRunning(l) {
		return fmt.Errorf("clean up after guest %q: %w", s.Name, ErrRunning)
	}
	errs := []error{clearRuntime(l)}
	for i := range specs.MaxNICs { // including NICs that were removed
		errs = append(errs, p.Network.Remove(specs.BridgeTapName(s.UUID, i)))
	}
	if !keepRAMFile {
		errs = append(errs, removeFile(l.RAMPath()))
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("clean up after guest %q: %w", s.Name, err)
	}
	return nil
}

// undoList collects rollback steps and runs them in reverse order.
type undoList []func() error

func (u *undoList) add(step func() error) { *u = append(*u, step) }

func (u *undoList) run() error {
	var errs []error
	for i := len(*u) - 1; i >= 0; i-- {
		errs = append(errs, (*u)[i]())
	}
	return errors.Join(errs...)
}
