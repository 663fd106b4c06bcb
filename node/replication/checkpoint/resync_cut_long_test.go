//go:build long && !race

package checkpoint

import (
	"errors"
)

// checkBoot checks disks that were promoted for a boot. latest is the rule for the most recent
// writes.
func (c *cut) checkBoot(s *Replica, latest rule) error {
	allowed := []rule{latest}
	switch {
	case c.holdMark != 0 && c.activating:
		allowed = []rule{atMark(c.holdMark), atMark(c.acked)}
	case c.holdMark != 0 && c.finishingResync: // either the old state or the complete new state
		allowed = []rule{atMark(c.holdMark), nothingAcknowledgedLost}
	case c.holdMark != 0 && c.preserved:
		allowed = []rule{atMark(c.holdMark)}
	case c.holdMark != 0:
		allowed = []rule{latest, atMark(c.holdMark)}
	case c.promoting:
		allowed = []rule{latest, atMark(c.acked)}
	}
	var errs error
	for _, rule := range allowed {
		err := c.writeHistory.checkRule(s.config.Disks, rule)
		if err == nil {
			return nil
		}
		errs = errors.Join(errs, err)
	}
	return errs
}
