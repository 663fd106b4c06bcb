package cli

import (
	"cmp"
	"context"
	"path/filepath"
	"reflect"

	"github.com/urfave/cli/v2"

	"vmctl/node"
	"vmctl/node/api"
	"vmctl/node/doctor"
	"vmctl/node/unlock"
	"vmctl/vm/specs"
)

// checkEncryption checks the local agent's storage or, if it does not answer, what the config file names.
func checkEncryption(c *cli.Context) []doctor.Finding {
	config, _ := node.ReadConfig(defaultConfig) // checkConfigFile reports an error
	stateDir := cmp.Or(config.StateDir, defaultStateDir)
	places := doctor.SecretPlaces{Pools: map[string]string{specs.LocalPool: stateDir}, RuntimeDir: cmp.Or(config.RuntimeDir, defaultRuntimeDir)}
	if config.Fence != nil || !reflect.ValueOf(config.Notify).IsZero() {
		places.ConfigFile = defaultConfig
	}
	ctx, cancel := context.WithTimeout(c.Context, agentQueryTimeout)
	defer cancel()
	status, err := agentClient(c).Status(ctx)
	if err != nil {
		return append(doctor.CheckEncryption(c.Context, places), doctor.Finding{
			Grade: doctor.GradeWarning, Subject: "encryption", Found: "not tested for pools and disks: " + cmp.Or(unlock.Obstacle(stateDir), api.AsError(err).Message),
			Advice: "run `vmctl doctor` again when the agent has started",
		})
	}
	places.RuntimeDir = filepath.Dir(c.String("socket"))
	places.Problems = map[string]string{}
	for _, p := range status.Node.Pools {
		places.Pools[p.Name], places.Problems[p.Name] = p.Location, p.Problem
	}
	places.Disks = status.Node.DisksOutsidePools
	return doctor.CheckEncryption(c.Context, places)
}
