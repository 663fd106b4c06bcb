// Package clitest types vmctl's command lines on the hosts of package agenttest, and follows the advice that they print.
//
// Only the connection to the agent is simulated. Do not run a command that acts on its own machine, such as `doctor` or `node run`.
// This package imports the services, so their tests use it from an external test package.
package clitest
