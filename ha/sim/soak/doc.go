// Command soak runs many fault schedules over the production cores, in blocks and on all CPUs, and
// prints their statistics. It can be interrupted: the state file records the progress, and -resume
// continues from there.
//
//	go run ./ha/sim/soak -count 1000000 -state .cache/soak.json -resume
//
// Resume only with the same sources, because totals across different versions prove nothing.
package main
