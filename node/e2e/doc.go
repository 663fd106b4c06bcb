// Package e2e tests vmctl from the outside, with agents as processes, hosts as network namespaces,
// real guests and real kills. Package lab provides the harness: a lab is two hosts, a and b, and a
// witness, w.
//
// Tests must not use the product's packages to observe anything that a user could not see. Every
// testbed (a lab with the test guest) also checks from outside that two QEMUs never execute the
// guest at once.
//
// A running test has exclusive use of a lab and its guest. Many tests inherit both from an earlier
// test and restore them when they finish (sharedTestbed). Tests that depend on a fresh guest or lab
// create their own (newTestbed).
package e2e
