// Package statetest provides a guest state fixture for tests.
package statetest
