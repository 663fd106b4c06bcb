// Package faults holds end-to-end regression tests for the bugs of released versions, and crash
// tests of disk replication.
//
// Each bug is reproduced through the command line, as a user would hit it. The current version must
// not show the bug. With the build tag "long", the case also runs on hosts with the released vmctl,
// which must show it. Bugs that need a Linux guest are in package e2e, whose tests can also be run
// against the released vmctl.
package faults
