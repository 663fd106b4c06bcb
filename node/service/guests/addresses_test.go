package guests_test

import (
	"strings"
	"testing"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
)

func TestOnlyANewDuplicateOnTheSameNetworkIsRefused(t *testing.T) {
	needFilters(t)
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		const same = " --memory 64M --ip 10.0.0.5/24 --nic "
		for _, step := range []struct {
			command   string
			isRefused bool
		}{
			{"vm create web" + same + "network=a", false},
			{"vm create twin" + same + "network=a", true},
			{"vm create apart" + same + "network=b", false},
			{"vm create tagged" + same + "network=a,vlan=7", false},
			{"vm create nat" + same + "user", false},
			{"vm create nat2" + same + "user", false},
			{"vm nic set apart 0 network=a", true},
			{"vm create base --template" + same + "network=a", false},
			{"vm set base --template=false", true},
			{"vm create twin --force" + same + "network=a", false},
			{"vm set twin --memory 32M --ip 10.0.0.5/16", false},
		} {
			err := clitest.Run(s.A, "vmctl "+step.command).Err()
			if (err != nil) != step.isRefused || (err != nil && !strings.Contains(err.Error(), "which guest web")) {
				t.Errorf("%s: %v", step.command, err)
			}
		}
	})
}
