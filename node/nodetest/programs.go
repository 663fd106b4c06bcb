package nodetest

import (
	"context"

	"vmctl/node"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/components"
	"vmctl/node/service/upgrades"
	"vmctl/node/transport"
	"vmctl/node/witness"
	"vmctl/vm/memory"
	"vmctl/vm/specs"
)

func init() { agenttest.Register(programs{}) }

// environment adds the method whose result package agenttest cannot name.
type environment struct{ agenttest.Environment }

func (e environment) PackageManager(_, _ string) upgrades.PackageManager { return e.Packages() }

type programs struct{}

func (programs) RunAgent(ctx context.Context, env agenttest.Environment, ready func(components.Services)) error {
	settings := env.Settings()
	config := node.Config{
		Name: settings.Name, Version: settings.Version, Listen: transport.AddrList(settings.Listen),
		StateDir: settings.StateDir, RuntimeDir: settings.RuntimeDir, RAMDir: settings.RAMDir,
		GuestMemory: settings.GuestMemory.String(), MemoryReserve: "0", Fence: settings.Fence, Labels: settings.Labels,
		Notify: settings.Notify, Thresholds: settings.Thresholds,
		Accel: specs.AccelTCG, DirtyTracking: memory.TrackingByHashing, Jail: new(false),
		Environment: environment{env}, Host: env, Log: env.Log(),
	}
	return node.Run(ctx, config, func(n *node.Node) { ready(n.Components()) })
}

func (programs) RunWitness(ctx context.Context, env agenttest.WitnessEnvironment, ready func()) error {
	config := witness.Config{Name: env.Name, StateDir: env.StateDir, Listen: env.Listen, Log: env.Log, Boot: env.Boot, Network: env.Network}
	return witness.Run(ctx, config, func(string) { ready() })
}

func (programs) WitnessToken(stateDir string) (string, error) {
	return witness.ReadEnrolToken(stateDir)
}
