// Package version reports which version of vmctl this is.
//
// The file VERSION is the source: "0.4.0" in the commit of that release, and "0.4.0+dev" in the
// commits after it. Git tags are not read, so every clone of a commit builds the same version.
//
// The version is for people and package managers. No protocol compares it.
package version
