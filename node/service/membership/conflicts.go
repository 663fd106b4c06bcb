package membership

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/task"
	"vmctl/node/web"
)

// Conflicts raises alarms about changes that nodes have made independently and that cannot both hold.
// The alarms follow from the stored records, so every node raises them, however the changes have met.
type Conflicts struct{ service.Base }

// Run keeps the alarms current until ctx is done.
func (c *Conflicts) Run(ctx context.Context) {
	var settings, names, lastTwins []string
	task.Every(ctx, time.Second, func() {
		if all, err := c.Peers.Settings(); err == nil {
			settings = c.report("setting-conflict", settings, slices.Concat(c.concurrentChanges(all), sharedClaims(all)))
		}
		twins := c.twins()
		if slices.Equal(twins, lastTwins) { // a command that loses a race for a name gives the name up at once
			names = c.report("name-conflict", names, twins)
		}
		lastTwins = twins
	})
}

// maxListed limits the conflicts in the text of an alarm.
const maxListed = 5

// report sets an alarm to the conflicts, and returns them. An active alarm records no event, so a further conflict gets its own.
func (c *Conflicts) report(kind string, before, conflicts []string) []string {
	text := strings.Join(conflicts[:min(len(conflicts), maxListed)], ". ")
	if len(conflicts) > maxListed {
		text += fmt.Sprintf(". There are %d more", len(conflicts)-maxListed)
	}
	c.Alarms.RaiseOrClear(kind, "", len(conflicts) > 0, text)
	for _, conflict := range conflicts {
		if len(before) > 0 && !slices.Contains(before, conflict) {
			c.Journal.Record(events.Warning, kind, "", conflict)
		}
	}
	return conflicts
}

// twins describes the names that several guests have.
func (c *Conflicts) twins() (conflicts []string) {
	first, twins := map[string]string{}, map[string][]string{}
	for _, g := range c.Guests.List() {
		if name := g.Name(); first[name] == "" {
			first[name] = g.ID
		} else {
			twins[name] = append(twins[name], g.ID)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(twins)) {
		ids := slices.Sorted(slices.Values(append(twins[name], first[name])))
		var guests []string
		for _, id := range ids {
			if g := c.Guests.Get(id); g != nil {
				guests = append(guests, id+" on node "+cmp.Or(g.OwnerName(), "unknown"))
			}
		}
		count := "two"
		if len(ids) > 2 {
			count = fmt.Sprint(len(ids))
		}
		conflicts = append(conflicts, fmt.Sprintf("%s guests have the same name, %s: %s. "+
			"Rename one with `vmctl vm rename %s NAME`, or remove it with `vmctl vm rm %[4]s`", count, name, strings.Join(guests, " and "), ids[len(ids)-1]))
	}
	return conflicts
}

// concurrentChanges describes the settings that have several versions.
func (c *Conflicts) concurrentChanges(all map[string]records.Setting) (conflicts []string) {
	for key, setting := range all {
		heads := setting.Conflict()
		if heads == nil {
			continue
		}
		var versions []string
		for _, head := range heads {
			versions = append(versions, fmt.Sprintf("%s from %s", describeValue(key, head.Value), cmp.Or(head.Author.Node, "the cluster")))
		}
		conflicts = append(conflicts, fmt.Sprintf("%s was changed on several nodes independently: %s is in force, and %s is not. "+
			"Confirm that with `vmctl cluster resolve %[1]s`, or add `--keep %[4]s`",
			c.nameOf(key), versions[0], strings.Join(versions[1:], " or "), heads[1].Author.Node))
	}
	slices.Sort(conflicts)
	return conflicts
}

// sharedClaims describes the settings of different names that claim the same thing, which one node would have refused.
func sharedClaims(all map[string]records.Setting) (conflicts []string) {
	type claim struct{ kinds, what, command string }
	names := map[claim][]string{}
	for key, setting := range all {
		kind, name, _ := strings.Cut(key, "/")
		add := func(c claim) { names[c] = append(names[c], name) }
		switch {
		case len(setting.Value) == 0:
		case kind == records.KindService:
			address, _, _ := strings.Cut(decodeAs[api.LoadBalancedService](setting.Value).Address, "/")
			add(claim{"services", "address " + address, "balance service rm"})
		case kind == records.KindDevice:
			for node, location := range decodeAs[records.HostDevice](setting.Value).On {
				add(claim{"devices", "hardware " + location + " on node " + node, "device rm"})
			}
		case kind == records.KindBackupTarget:
			if target := decodeAs[records.BackupCatalogEntry](setting.Value).Target; target != nil {
				add(claim{"backup targets", "location " + strings.TrimRight(target.URL, "/"), "backup target rm"})
			}
		}
	}
	for c, names := range names {
		if slices.Sort(names); len(names) > 1 {
			conflicts = append(conflicts, fmt.Sprintf("the %s %s have the same %s. Remove one with `vmctl %s %s`",
				c.kinds, strings.Join(names, " and "), c.what, c.command, names[len(names)-1]))
		}
	}
	slices.Sort(conflicts)
	return conflicts
}

// nameOf returns the name by which users know a setting.
func (c *Conflicts) nameOf(key string) string {
	switch kind, name, _ := strings.Cut(key, "/"); kind {
	case records.KindBackupTarget:
		return "backup-target/" + name
	case records.KindBackupPlan:
		target, uuid, _ := strings.Cut(name, "/")
		return strings.TrimSuffix("backup-plan/"+target+"/"+c.Guests.NameOf(ha.GuestID(uuid)), "/")
	}
	return key
}

// describeValue summarizes one version of a setting, without its secrets.
func describeValue(key string, value []byte) string {
	kind, _, _ := strings.Cut(key, "/")
	if len(value) == 0 {
		return "its removal"
	}
	switch entry := decodeAs[records.BackupCatalogEntry](value); {
	case kind == records.KindCluster:
		return decodeAs[clusterSetting](value).String()
	case kind == records.KindBalance && decodeAs[bool](value):
		return "on"
	case kind == records.KindBalance:
		return "off"
	case kind == records.KindAccount:
		account := decodeAs[storedAccount](value)
		if account.Salt == "" {
			return "the token with the role " + web.RoleDisplayName(account.Role)
		}
		if account.TOTPSeed != "" {
			return "the password and the second factor with the role " + web.RoleDisplayName(account.Role)
		}
		return "the password with the role " + web.RoleDisplayName(account.Role)
	case kind == records.KindDRSite:
		var urls []string
		for _, host := range decodeAs[records.DRSite](value).Hosts {
			urls = append(urls, host.URL)
		}
		return strings.Join(urls, ",")
	case kind == records.KindDRSource:
		source := decodeAs[records.DRSource](value)
		return fmt.Sprintf("pool %s of node %s, with the limit %d and %d days", source.Pool, source.Node, source.Limit, source.KeepDays)
	case kind == records.KindBackupLock:
		return fmt.Sprintf("the lock of %g days", decodeAs[records.BackupLock](value).Period.Hours()/24)
	case kind == records.KindDRGuest:
		return fmt.Sprint("the RPO ", decodeAs[records.DRGuest](value).RPO)
	case kind == records.KindSSO:
		return "the provider " + decodeAs[storedSSO](value).Provider.Issuer
	case kind == records.KindDevice:
		var mappings []string
		for node, location := range decodeAs[records.HostDevice](value).On {
			mappings = append(mappings, node+"="+location)
		}
		return strings.Join(slices.Sorted(slices.Values(mappings)), ",")
	case kind == records.KindService:
		s := decodeAs[api.LoadBalancedService](value)
		return fmt.Sprintf("%s with the ports %v to %s", s.Address, s.Ports, strings.Join(s.To, ","))
	case entry.Target != nil:
		return entry.Target.URL
	case entry.Plan != nil:
		keep, _ := json.Marshal(entry.Plan.Keep) // plain data always encodes
		return fmt.Sprintf("the schedule %q with the retention %s", cmp.Or(entry.Plan.Schedule, "off"), keep)
	}
	return "the version"
}

// Resolve keeps one version of a setting, and discards the others.
func (c *Conflicts) Resolve(ctx context.Context, r api.Resolution) (resolved api.ResolvedSetting, _ error) {
	c.Peers.SyncAll(ctx)
	all, err := c.Peers.Settings()
	if err != nil {
		return resolved, err
	}
	noConflict := api.Errorf(api.NotFound, "resolve %.100q: no such setting has a conflict", r.Setting).
		WithHint("The alarm setting-conflict in `vmctl status` names those that have.")
	keys := slices.Sorted(maps.Keys(all))
	i := slices.IndexFunc(keys, func(key string) bool { return all[key].Conflict() != nil && c.nameOf(key) == r.Setting })
	if i < 0 {
		return resolved, noConflict
	}
	err = c.Peers.ChangeSetting(keys[i], func(current records.Setting) ([]byte, error) {
		heads, kept := current.Conflict(), -1
		for j, head := range heads {
			if r.Keep == "" && j == 0 || r.Keep != "" && head.Author.Node == r.Keep {
				kept = j
			}
		}
		switch {
		case heads == nil:
			return nil, noConflict
		case kept < 0:
			return nil, api.Errorf(api.Usage, "resolve %s: none of its versions is from node %.70q", r.Setting, r.Keep).
				WithHint("The alarm setting-conflict in `vmctl status` lists them.")
		}
		resolved = api.ResolvedSetting{Setting: r.Setting, Value: describeValue(keys[i], heads[kept].Value)}
		return heads[kept].Value, nil
	})
	if err == nil {
		c.Journal.Record(events.Info, "setting-resolved", "", fmt.Sprintf("the conflict of %s was resolved in favour of %s", r.Setting, resolved.Value))
	}
	return resolved, err
}
