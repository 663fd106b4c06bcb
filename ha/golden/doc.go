// Package golden compares a test's output with a reviewed golden file. It is for tests only, and
// tests in any layer may use it, since it knows nothing about the content. Importing it adds the
// test flag -update, which rewrites the golden files. Review the resulting diff before committing
// it.
package golden
