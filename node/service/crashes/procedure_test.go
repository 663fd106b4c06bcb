package crashes

import (
	"errors"
	"fmt"
)

// runProcedure runs a case of a procedure: an operation with several commit points.
// outcome is polled from the reply on, until it returns nil. It also plays the user's part.
func (s *site) runProcedure(c crash, before view) ([]point, error) {
	recorder := s.record(c)
	r := s.send(c.operation.name, c.operation.request)
	hasEnded := func() error {
		s.InstallAndReboot()
		if !r.hasReturned() {
			return errors.New("the request does not return")
		}
		return c.operation.outcome(s, r)
	}

	err := s.Await(patience, func() error {
		if recorder.isReached() {
			return nil
		}
		return hasEnded()
	})
	s.OnStep(nil)
	switch {
	case recorder.isReached():
		err = s.recover(recorder, before)
		if err == nil {
			err = s.Await(patience, hasEnded)
		}
	case r.hasReturned() && r.err != nil:
		err = fmt.Errorf("without a fault: %w", r.err)
	}
	return recorder.result(errors.Join(err, r.wait(), s.checkBoots(c, before)))
}
