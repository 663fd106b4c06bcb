// Package leasetest provides a running lease state machine for tests.
package leasetest
