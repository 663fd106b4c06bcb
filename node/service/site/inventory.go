package site

import (
	"fmt"
	"slices"
	"strings"

	"vmctl/node/pool"
	"vmctl/store/mounts"
	"vmctl/vm/specs"
)

// inventory lists what a replacement of a host needs.
type inventory []item

// item is one thing that an administrator has set up on a host.
type item struct {
	Kind string `msgpack:"kind"`
	Name string `msgpack:"name"`
	// Text describes the item, and how to provide it.
	Text string `msgpack:"text"`
}

// Values of item.Kind.
const (
	kindPool        = "pool"
	kindLink        = "link"
	kindMount       = "mount" // its name is the directory of a backup target
	kindLabel       = "label"
	kindCertificate = "certificate"
)

func (i item) is(other item) bool { return i.Kind == other.Kind && i.Name == other.Name }

// facts is what a host has now, and what the site's guests and backups use.
type facts struct {
	pools       pool.Statuses // nil until they have been checked
	links       map[string]specs.Link
	mounts      mounts.Table
	labels      map[string]string
	certificate string // the file of the console's certificate, if the user has supplied one

	guests     []specs.Spec
	backupDirs []string
}

// takeInventory keeps a previous item that is still in use. A failing host may lose its bridge or its mount before it dies.
func takeInventory(f facts, previous inventory) (list inventory) {
	add := func(kind, name, text string) {
		next := item{kind, name, text}
		if slices.ContainsFunc(list, next.is) {
			return
		}

		i := slices.IndexFunc(previous, next.is)
		if text != "" {
			list = append(list, next)
		} else if i >= 0 {
			list = append(list, previous[i])
		}
	}

	for _, old := range previous {
		if old.Kind == kindPool && f.pools == nil {
			add(kindPool, old.Name, "")
		}
	}
	for _, p := range f.pools {
		if p.Name == specs.LocalPool {
			continue
		}
		if p.Problem != "" {
			add(kindPool, p.Name, "")
		}
		add(kindPool, p.Name, describePool(p, f.mounts))
	}

	for _, spec := range f.guests {
		for _, nic := range spec.NICs {
			if nic.Network == "" { // vmctl creates the bridge of a guest-only network
				add(kindLink, nic.Bridge+nic.Tap, describeLink(nic, f.links))
			}
		}
		for _, label := range spec.Recovery.HostLabels {
			key, _, _ := strings.Cut(label, "=")
			if value, isSet := f.labels[key]; isSet {
				add(kindLabel, key, fmt.Sprintf("the label %s=%s, under `labels` in /etc/vmctl/vmctl.yaml", key, value))
			}
		}
	}
	for _, dir := range f.backupDirs {
		add(kindMount, dir, describeBackupMount(dir, f.mounts))
	}
	if f.certificate != "" {
		add(kindCertificate, "", "the web console's certificate "+f.certificate+", for which `vmctl console enable --certificate FILE` takes a new one")
	}

	slices.SortFunc(list, func(a, b item) int { return strings.Compare(a.Kind+"/"+a.Name, b.Kind+"/"+b.Name) })
	return list
}

func describePool(p pool.Status, table mounts.Table) string {
	text, command := "pool "+p.Name, "vmctl pool add "+p.Name+" "+p.Location
	if p.Shared {
		command += " --shared"
	}
	if p.Default {
		command += " --default"
	}

	dir, isDirectory := strings.CutPrefix(p.Location, "dir:")
	if mount := describeMount(dir, table); isDirectory && mount != "" {
		text += " on " + mount
	}
	return text + ": `" + command + "`"
}

// describeMount returns "" for the root file system.
func describeMount(dir string, table mounts.Table) string {
	mount := table.Holding(dir)
	if mount.Mountpoint == "/" {
		return ""
	}
	return fmt.Sprintf("the mount %s (%s, %s)", mount.Mountpoint, mount.FSType, mount.Source)
}

func describeBackupMount(dir string, table mounts.Table) string {
	mount := describeMount(dir, table)
	if mount == "" {
		return ""
	}
	return mount + " for the backups in " + dir
}

// describeLink returns "" if the host lacks the NIC's link.
func describeLink(nic specs.NIC, links map[string]specs.Link) string {
	name := nic.Bridge + nic.Tap
	link, exists := links[name]
	if !exists {
		return ""
	}

	text := "the bridge " + name
	if nic.Tap != "" {
		text = "the tap device " + name
	}

	var crossed []string
	for _, i := range link.Path {
		crossed = append(crossed, fmt.Sprintf("%s with MTU %d", i.Name, i.MTU))
	}
	if len(crossed) > 0 {
		text += " (" + strings.Join(crossed, ", ") + ")"
	}
	return text
}

// presentIn returns the items that a host has, although its own inventory lacks them while it knows of no guest or target that uses them.
func (list inventory) presentIn(f facts) (present inventory) {
	for _, i := range list {
		_, isLink := f.links[i.Name]
		_, isLabel := f.labels[i.Name]
		isMounted := describeMount(i.Name, f.mounts) != ""
		if (i.Kind == kindLink && isLink) || (i.Kind == kindLabel && isLabel) || (i.Kind == kindMount && isMounted) {
			present = append(present, i)
		}
	}
	return present
}

// without returns the items that another host lacks.
func (list inventory) without(other inventory) inventory {
	return slices.DeleteFunc(slices.Clone(list), func(i item) bool { return slices.ContainsFunc(other, i.is) })
}

func (list inventory) String() string {
	var texts []string
	for _, i := range list {
		texts = append(texts, i.Text)
	}
	return strings.Join(texts, "; ")
}
