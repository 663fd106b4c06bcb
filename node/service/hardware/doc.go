// Package hardware knows which virtual hardware a guest can have: the accelerator and the prerequisites of this host,
// and the CPU features and spec fields that the other nodes support.
package hardware
