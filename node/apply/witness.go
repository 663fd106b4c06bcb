package apply

import (
	"context"
	"slices"

	"vmctl/ha"
	"vmctl/node/transport"
)

// witnessDocument describes the cluster's witness.
type witnessDocument struct {
	Header    `yaml:",inline"`
	Address   string `yaml:"address"`
	TokenFile string `yaml:"token_file"` // has what `vmctl witness token` prints; without it, the present witness has moved
}

func (d *dumper) addWitness(context.Context) error {
	if d.cluster == nil || d.cluster.Witness == nil {
		return nil
	}

	document := witnessDocument{Header: Header{Kind: kindWitness, NeedsSecrets: []string{secretTokenFile}}, Address: d.cluster.Witness.Addr}
	d.add(document.Header, document, idSettings)
	return nil
}

func (p *planner) planWitness(_ context.Context, desired *Desired) error {
	setsMode := slices.ContainsFunc(desired.clusters, func(d *clusterDocument) bool { return d.Mode != "" && d.Mode != string(ha.ModeWitness) })
	for _, d := range desired.witnesses {
		badAddress := transport.CheckAddr(d.Address, transport.WitnessPort)
		switch {
		case p.status.Cluster == nil:
			p.refuse(d.Header, "this node is in no cluster; first run `vmctl cluster init`")
		case setsMode:
			p.refuse(d.Header, "the cluster's mode says whether it has a witness; remove one of the two")
		case badAddress != nil && !d.absent():
			p.refuse(d.Header, "address: %v", badAddress)
		default:
			p.planWitnessChange(d)
		}
	}
	return nil
}

func (p *planner) planWitnessChange(d *witnessDocument) {
	var current, token string
	witness := p.status.Cluster.Witness
	if witness != nil {
		current = witness.Addr
	}

	isAnother := witness == nil || d.TokenFile != "" || len(d.NeedsSecrets) > 0
	if !d.absent() && d.Address != current && isAnother {
		token = p.readSecret(d.Header, secretTokenFile, d.TokenFile)
	}
	p.planObject(d.Header, object{
		exists: witness != nil, before: fields{"address": current}, wanted: fields{"address": d.Address},
		save: func(ctx context.Context) ([]string, error) {
			_, err := p.agent.AddWitness(ctx, d.Address, token)
			return nil, err
		},
		remove: p.agent.RemoveWitness,
	})
}
