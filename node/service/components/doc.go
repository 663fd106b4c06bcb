// Package components names the parts of a running agent that the tests of the services call directly.
package components
