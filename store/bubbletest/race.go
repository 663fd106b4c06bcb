//go:build race

package bubbletest

const underRace = true
