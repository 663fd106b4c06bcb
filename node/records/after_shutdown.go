package records

// AfterShutdown says what follows if a guest obeys a request to shut down for which no command waits any more. If it is empty,
// the guest's restart policy decides.
type AfterShutdown string

// Values of AfterShutdown. They are stored.
const (
	StartsAgain  AfterShutdown = "start"
	StaysStopped AfterShutdown = "stop"
)
