package agenttest

import (
	"context"
	"log/slog"

	"vmctl/node/events"
	"vmctl/node/fence"
	"vmctl/node/metrics"
	"vmctl/node/service/components"
	"vmctl/node/transport"
	"vmctl/snapshot/repository"
	"vmctl/store/bubbletest"
	"vmctl/vm/boottime"
	"vmctl/vm/specs"
)

// Programs runs the agent and the witness until ctx is done. Package nodetest implements it.
type Programs interface {
	RunAgent(ctx context.Context, env Environment, ready func(components.Services)) error
	RunWitness(ctx context.Context, env WitnessEnvironment, ready func()) error
	WitnessToken(stateDir string) (string, error)
}

var programs Programs

// Register is called before any test begins.
func Register(p Programs) {
	programs = p
	bubbletest.Prepare(repository.PrepareCoders)
}

// Settings are those of an agent's config file.
type Settings struct {
	Name, Version, Listen        string
	StateDir, RuntimeDir, RAMDir string
	GuestMemory                  specs.Size
	Labels                       map[string]string
	Fence                        *fence.Device
	Notify                       events.NotifyConfig
	Thresholds                   metrics.Thresholds
}

// WitnessEnvironment is what a witness runs with.
type WitnessEnvironment struct {
	Name, StateDir, Listen string
	Log                    *slog.Logger
	Boot                   boottime.Boot
	Network                transport.Network
}
