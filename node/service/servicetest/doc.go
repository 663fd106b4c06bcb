// Package servicetest provides what a test needs to build a single service. Package agenttest builds them all.
package servicetest
