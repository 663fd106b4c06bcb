package apply

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"vmctl/node/api"
)

// consoleDocument describes the web console of one node. What it omits stays.
type consoleDocument struct {
	Header      `yaml:",inline"`
	Node        string `yaml:"node"`
	Listen      string `yaml:"listen"`
	Certificate string `yaml:"certificate"` // Certificate and Key are paths on the node
	Key         string `yaml:"key"`
}

func consoleOf(ctx context.Context, agent *api.Client, node string) (api.AccessClient, api.ConsoleSettings, error) {
	onNode, err := agent.OnNode(ctx, node)
	if err != nil {
		return api.AccessClient{}, api.ConsoleSettings{}, err
	}

	client := api.AccessClient{Client: onNode}
	settings, err := client.ConsoleSettings(ctx)
	return client, settings, err
}

func (d *dumper) addConsoles(ctx context.Context) error {
	var documents []consoleDocument
	for _, node := range d.nodes {
		_, settings, err := consoleOf(ctx, d.agent, node)
		switch {
		case err != nil:
			d.warn(kindConsole, node, "it is left out: %s", api.AsError(err).Message)
		case settings.Disabled:
			documents = append(documents, consoleDocument{Header: Header{Kind: kindConsole, State: stateAbsent}, Node: node})
		case settings.Listen != "":
			documents = append(documents, consoleDocument{
				Header: Header{Kind: kindConsole}, Node: node, Listen: settings.Listen, Certificate: settings.Certificate, Key: settings.Key,
			})
		}
	}

	isServed := slices.ContainsFunc(documents, func(document consoleDocument) bool { return !document.absent() })
	if !isServed { // no node has a console to follow
		return ctx.Err()
	}
	for _, document := range documents {
		d.add(document.Header, document, document.Node)
	}
	return ctx.Err()
}

func (p *planner) planConsoles(ctx context.Context, desired *Desired) error {
	for _, d := range desired.consoles {
		if !slices.Contains(p.nodes, d.Node) {
			p.refuse(d.Header, "no node is named %.70q; the site has %s", d.Node, strings.Join(p.nodes, " and "))
			continue
		}
		if (d.Certificate == "") != (d.Key == "") {
			p.refuse(d.Header, "give both certificate and key, or neither")
			continue
		}
		client, current, err := consoleOf(ctx, p.agent, d.Node)
		if !p.accepted(d.Header, err) {
			continue
		}

		wanted := api.ConsoleOptions{
			Listen: cmp.Or(d.Listen, current.Listen), Certificate: cmp.Or(d.Certificate, current.Certificate), Key: cmp.Or(d.Key, current.Key),
		}
		mayFollow := d.absent() && !current.Disabled // a node that serves none yet would follow the others
		p.planObject(d.Header, object{
			exists: current.Listen != "" || mayFollow, before: current.ConsoleOptions, wanted: wanted,
			save: func(ctx context.Context) ([]string, error) {
				_, err := client.Enable(ctx, wanted) // the login link must not reach the log of an unattended run
				return nil, err
			},
			remove: client.Disable,
		})
	}
	return nil
}
