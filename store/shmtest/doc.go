// Package shmtest provides temporary directories on tmpfs, where fsync is free, for one test or for
// all tests of a package. Directories that a killed run leaves behind are removed by the next run.
// The package is for tests only.
package shmtest
