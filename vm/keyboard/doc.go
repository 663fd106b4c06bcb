// Package keyboard keeps what a viewer of a guest's screen types out of the pauses for checkpoints:
// QEMU drops keys and clicks that come while a guest stands still.
package keyboard
