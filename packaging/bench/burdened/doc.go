// Package burdened runs a lab with a guest that generates load on request (see
// packaging/testguest/burden). The guest's QEMU has an extra QMP monitor for the benchmark, in
// addition to those of the agent and the guard.
package burdened
