//go:build !long

package ledger

const crashSeeds = 1
