// Package leasetest provides a running lease core for tests.
package leasetest
