// Package life says what a guest does and how it has ended, from QEMU's events and its guard's
// record. It does no I/O, and knows no clock.
package life
