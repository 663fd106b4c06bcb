package ha_test

import (
	"vmctl/ha/sim"
)

// Fault mixes that expose certain mutants quickly.
var (
	late    = []sim.Kind{sim.LaggyLink, sim.CopyLink, sim.NoisyLink, sim.CutOneWay, sim.CutLink, sim.CrashAgent}
	removal = []sim.Kind{sim.Replace, sim.CutLink, sim.CutOneWay, sim.Isolate, sim.CrashAgent, sim.PowerOff}
)
