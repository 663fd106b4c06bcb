// Package clustertest provides cluster memberships for tests.
package clustertest
