// Package mountstest mounts file systems for tests.
package mountstest
