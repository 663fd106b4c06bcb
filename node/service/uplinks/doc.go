// Package uplinks compares the uplinks of this host's bridges with those of a guest's partner. Package hostnet samples
// them, and package migration moves the guests that are cut off.
package uplinks
