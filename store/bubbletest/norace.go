//go:build !race

package bubbletest

const underRace = false
