// Package hardware adds disks and cards to guests, removes them, and tunes guests from inside.
package hardware
