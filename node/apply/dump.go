package apply

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"

	"vmctl/node/api"
	"vmctl/node/backupconfig"
	"vmctl/vm/specs"
)

// Dump is a site, written as documents.
type Dump struct {
	Files   []DumpFile `json:"files"`
	Secrets []Secrets  `json:"secrets"`
	// NotCovered lists what no document can describe, whether the site has it or not.
	NotCovered []string `json:"not_covered"`
	// Warnings name the settings of this site that the files lack or change.
	Warnings []string `json:"warnings,omitempty"`
}

// DumpFile holds one document.
type DumpFile struct {
	Name string `json:"name"`
	Text string `json:"text"`
}

// Secrets names the keys that a document needs on a new site.
type Secrets struct {
	File string   `json:"file"`
	Keys []string `json:"keys"`
}

var notCovered = []string{
	"disk contents, images, snapshots, attached snapshots, and which guests run",
	"the hosts, their certificates, and their vmctl.yaml apart from notifications and thresholds",
}

type dumper struct {
	Dump
	agent  *api.Client
	nodes  []string
	guests map[string]api.VM // by name
	// cluster is nil on a host that is in none.
	cluster *api.Cluster
	// hasDefaultPool is set if a node puts new disks elsewhere than into specs.LocalPool.
	hasDefaultPool bool
}

// NewDump describes a site so that applying the result changes nothing there, and creates the same objects elsewhere.
func NewDump(ctx context.Context, agent *api.Client) (*Dump, error) {
	status, err := agent.Status(ctx)
	if err != nil {
		return nil, err
	}

	d := &dumper{agent: agent, nodes: nodesOf(status), guests: map[string]api.VM{}, cluster: status.Cluster}
	d.Dump = Dump{Files: []DumpFile{}, Secrets: []Secrets{}, NotCovered: notCovered}
	for _, v := range status.VMs {
		if _, isTwin := d.guests[v.Name]; isTwin {
			return nil, api.Errorf(api.Conflict, "dump the site: two guests are named %s", v.Name).WithHint("Rename one: `vmctl vm rename %s NAME`.", v.UUID)
		}
		d.guests[v.Name] = v
	}
	for _, part := range []func(context.Context) error{
		d.addPools, d.addDevices, d.addGuests, d.addBackups, d.addDR, d.addServices, d.addMonitoring, d.addAccounts, d.addSSO, d.addCluster,
		d.addWitness, d.addConsoles,
	} {
		err := part(ctx)
		if err != nil {
			return nil, err
		}
	}
	return &d.Dump, nil
}

// add writes a document whose header is h. names identify it within its kind.
func (d *dumper) add(h Header, document any, names ...string) {
	file := DumpFile{Name: fileName(h.Kind, names), Text: documentText(document)}
	d.Files = append(d.Files, file)
	if len(h.NeedsSecrets) > 0 {
		d.Secrets = append(d.Secrets, Secrets{File: file.Name, Keys: h.NeedsSecrets})
	}
}

func (d *dumper) warn(kind, name, format string, args ...any) {
	d.Warnings = append(d.Warnings, kind+" "+name+": "+fmt.Sprintf(format, args...))
}

// where prefers one location for all nodes, which suits a site whose nodes have other names too.
func (d *dumper) where(name string, on map[string]string) perNode {
	locations := slices.Compact(slices.Sorted(maps.Values(on)))
	if len(on) == len(d.nodes) && len(locations) == 1 {
		return perNode{Name: name, Location: locations[0]}
	}
	return perNode{Name: name, On: on}
}

func (d *dumper) addPools(ctx context.Context) error {
	pools, err := d.agent.Pools(ctx)
	if err != nil {
		return err
	}
	for _, node := range d.nodes {
		if !slices.ContainsFunc(pools, func(p api.Pool) bool { return p.Node == node }) {
			d.warn("node", node, "its pools are left out, because it has not reported them")
		}
	}

	byName := map[string][]api.Pool{}
	for _, p := range pools {
		if p.Name != specs.LocalPool && slices.Contains(d.nodes, p.Node) {
			byName[p.Name] = append(byName[p.Name], p)
			d.hasDefaultPool = d.hasDefaultPool || p.Default
		}
	}
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		d.addPool(name, byName[name])
	}
	return nil
}

func (d *dumper) addPool(name string, mappings []api.Pool) {
	on := map[string]string{}
	for _, p := range mappings {
		on[p.Node] = p.Location
	}
	isEverywhere := func(key string, isSet func(api.Pool) bool) bool {
		count := len(indexesOf(mappings, isSet))
		if count > 0 && count < len(mappings) {
			d.warn(kindPool, name, "`%s` is left out, because it holds only on some nodes", key)
		}
		return count == len(mappings)
	}

	document := poolDocument{Header: Header{Kind: kindPool}, Where: d.where(name, on)}
	document.Shared = isEverywhere("shared", func(p api.Pool) bool { return p.Shared })
	if isEverywhere("default", func(p api.Pool) bool { return p.Default }) {
		document.Default = new(true)
	}
	d.add(document.Header, document, name)
}

func (d *dumper) addDevices(ctx context.Context) error {
	devices, err := d.agent.HostDevices(ctx)
	if err != nil {
		return err
	}

	for _, device := range devices {
		document := deviceDocument{Header: Header{Kind: kindDevice}}
		on := map[string]string{}
		for _, m := range device.Mappings {
			if m.Location != "" && slices.Contains(d.nodes, m.Node) {
				on[m.Node] = m.Location
				document.Force = document.Force || m.Problem != ""
			}
		}
		if len(on) == 0 {
			d.warn(kindDevice, device.Name, "it is left out, because no node has it")
			continue
		}
		document.Where = d.where(device.Name, on)
		d.add(document.Header, document, device.Name)
	}
	return nil
}

func (d *dumper) addBackups(ctx context.Context) error {
	targets, err := api.BackupClient{Client: d.agent}.Places(ctx)
	if err != nil {
		return err
	}

	for _, target := range targets {
		document := Target{Name: target.Name, URL: target.URL, Lock: durationText(target.LockSeconds), Region: target.Region, CA: target.CA}
		document.Header = Header{Kind: kindTarget, NeedsSecrets: []string{secretKeyFile}}
		if backupconfig.IsBucket(target.URL) {
			document.NeedsSecrets = append(document.NeedsSecrets, secretCredentials)
		}
		if target.LimitBytes > 0 {
			document.Limit = new(specs.Size(target.LimitBytes))
		}
		d.add(document.Header, document, target.Name)

		for _, plan := range target.Plans {
			d.addSchedule(target.Name, plan)
		}
	}
	return nil
}

func (d *dumper) addSchedule(target string, plan api.BackupPlan) {
	_, hasGuest := d.guests[plan.VM]
	switch {
	case plan.VM != "" && !hasGuest:
		d.warn(kindTarget, target, "the schedule of the removed guest %s is left out", cmp.Or(plan.RemovedVM, plan.VM))
	case plan.Schedule == "":
		d.warn(kindTarget, target, "the retention for %s is left out, because it has no schedule", cmp.Or(plan.VM, "all guests"))
	default:
		document := scheduleDocument{
			Header: Header{Kind: kindSchedule}, Target: target, VM: plan.VM,
			Schedule: plan.Schedule, Keep: plan.Keep, NoMemory: plan.NoMemory, Quiesce: plan.Quiesce,
		}
		d.add(document.Header, document, target, plan.VM)
	}
}

func (d *dumper) addDR(ctx context.Context) error {
	status, err := api.DRClient{Client: d.agent}.Status(ctx)
	if err != nil {
		return err
	}

	d.addDRSites(status)
	for _, g := range status.Guests {
		if g.IfUnreachable == "" || g.UUID != d.guests[g.VM].UUID { // the other site has enabled it, or the guest is gone
			continue
		}
		document := drDocument{Header: Header{Kind: kindDR}, VM: g.VM, To: g.Site, RPO: durationText(g.RPOSeconds), IfUnreachable: g.IfUnreachable}
		if g.Rate > 0 {
			document.Rate = new(specs.Size(g.Rate))
		}
		d.add(document.Header, document, g.VM)
	}
	return nil
}
