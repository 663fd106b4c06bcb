// Package chaos injects random, often overlapping faults into two hosts, a witness and a guest. It
// verifies from the outside that the guest never runs on both hosts (split brain), is never
// corrupted, reboots only with cause, and recovers once the faults have ended.
//
// The test is a black box: it must not use the product's packages to see what a user could not. A
// seed determines the faults and the gaps between them, but not the timing of the processes under
// test. A failing run saves its logs and prints their location.
package chaos
