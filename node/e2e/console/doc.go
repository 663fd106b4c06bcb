// Package console tests the web console of a lab cluster in Chromium, as a user would operate it,
// and saves screenshots of its pages. `make test-console` runs it.
package console
