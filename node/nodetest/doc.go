// Package nodetest gives package agenttest the production wiring of the agent and of the witness. Import it for that side effect,
// from an external test package:
//
//	import _ "vmctl/node/nodetest"
//
// Package agenttest cannot import the wiring itself, because the services' internal tests would then import their own package.
package nodetest
