package offsite

import (
	"vmctl/node/protocol"
	"vmctl/vm/specs"
)

// Protocol returns that of the other site. It is valid after AwaitGreeting. A site that is too old gets and gives no points,
// but still hears statuses and questions: it would take silence for a disaster.
func (s *Session) Protocol() protocol.Number { return s.theirProtocol }

// CheckBuildsHardware fails if the other site is too old, or would ignore a setting of the guest. In the latter case it still
// gets points, because it stores their records whole, and uses the setting once it is upgraded.
func (s *Session) CheckBuildsHardware(spec specs.Spec) error {
	spec.NoUDPOffloads = false // the guest boots there, and each boot decides that anew
	return s.theirProtocol.CheckSpec("the second site", spec)
}
