// Package faults holds end-to-end regression tests, and crash tests of disk replication.
//
// Each fault is provoked through the command line, as a user would hit it. Faults that need a Linux guest are in package e2e.
package faults
