package cli

import (
	"context"
	"fmt"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/doctor"
	"vmctl/vm/specs"
)

// examineHost checks this host and, if its agent answers, the hardware of its guests.
func examineHost(c *cli.Context) []doctor.Finding {
	guests, err := localGuestSpecs(c.Context, agentClient(c))
	findings := doctor.ExamineHost(c.Context, guests...)
	if err != nil {
		findings = append(findings, doctor.Finding{
			Grade: doctor.GradeWarning, Subject: doctor.SubjectOwnGuests, Found: "not tested: " + api.AsError(err).Message,
			Advice: "run `vmctl doctor` again when the agent answers",
		})
	}
	return findings
}

// localGuestSpecs returns the specs of the guests that the agent's node owns, or holds a replica of.
func localGuestSpecs(ctx context.Context, agent *api.Client) ([]specs.Spec, error) {
	statusCtx, cancel := context.WithTimeout(ctx, agentQueryTimeout)
	defer cancel()
	site, err := agent.Status(statusCtx)
	if err != nil {
		return nil, err
	}

	var guests []specs.Spec
	for _, v := range site.VMs {
		hasReplica := v.Replica != nil && v.Replica.Node == site.Node.Name
		if v.Owner != site.Node.Name && !hasReplica {
			continue
		}

		spec, err := querySpec(ctx, agent, v.UUID)
		if err != nil {
			return nil, fmt.Errorf("read the spec of %s: %w", v.Name, err)
		}
		guests = append(guests, spec)
	}
	return guests, nil
}

func querySpec(ctx context.Context, agent *api.Client, guest string) (specs.Spec, error) {
	ctx, cancel := context.WithTimeout(ctx, agentQueryTimeout)
	defer cancel()
	v, err := agent.VM(ctx, guest)
	if err != nil {
		return specs.Spec{}, err
	}
	return decodeSpec(v)
}
