package ha_test

import (
	"vmctl/ha/sim"
)

// Fault mixes that expose certain mutants quickly.
var (
	delayFaults   = []sim.FaultKind{sim.LaggyLink, sim.DuplicateLink, sim.NoisyLink, sim.CutOneWay, sim.CutLink, sim.CrashAgent}
	removalFaults = []sim.FaultKind{sim.ReplaceGuest, sim.CutLink, sim.CutOneWay, sim.Isolate, sim.CrashAgent, sim.PowerOff}
)
