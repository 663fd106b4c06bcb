// Package agenttest builds the services of one agent for the tests that need several of them. QEMU and the peer are fakes.
// An agent belongs in a synctest bubble, where timeouts cost no time.
//
// This package imports the services, so their tests use it from an external test package.
package agenttest
