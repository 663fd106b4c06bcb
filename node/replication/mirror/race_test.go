//go:build race

package mirror

const underRace = true
