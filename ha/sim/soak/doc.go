// Command soak runs the fault simulator (ha/sim) with many seeds on all CPUs, and prints
// statistics. It can be interrupted: the state file records the progress, and -resume continues
// from there.
//
//	go run ./ha/sim/soak -count 1000000 -state .cache/soak.json -resume
//
// Resume only with the same sources, because totals across different versions prove nothing.
package main
