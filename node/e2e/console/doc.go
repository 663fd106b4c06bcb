// Package console drives the web console of a lab's pair in Chromium, as a user would, and keeps
// pictures of its pages. `make test-console` runs it.
package console
