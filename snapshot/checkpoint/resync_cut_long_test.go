//go:build long && !race

package checkpoint

import (
	"errors"
)

// checkBoot checks disks that were promoted for a boot. latest is the rule for the most recent
// writes.
func (c *cut) booted(s *Replica, latest rule) error {
	may := []rule{latest}
	switch {
	case c.hold != 0 && c.activating:
		may = []rule{atMark(c.hold), atMark(c.acked)}
	case c.hold != 0 && c.settling: // either the old state or the complete new state
		may = []rule{atMark(c.hold), nothingAcknowledgedLost}
	case c.hold != 0 && c.kept:
		may = []rule{atMark(c.hold)}
	case c.hold != 0:
		may = []rule{latest, atMark(c.hold)}
	case c.taking:
		may = []rule{latest, atMark(c.acked)}
	}
	var failed error
	for _, rule := range may {
		err := c.writeHistory.follow(s.config.Disks, rule)
		if err == nil {
			return nil
		}
		failed = errors.Join(failed, err)
	}
	return failed
}
