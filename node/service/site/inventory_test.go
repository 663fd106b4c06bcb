package site

import (
	"slices"
	"strings"
	"testing"

	"vmctl/node/pool"
	"vmctl/store/mounts"
	"vmctl/vm/specs"
)

func TestInventory(t *testing.T) {
	healthy := facts{
		pools: pool.Statuses{{Name: specs.LocalPool}, {Name: "fast", Location: "dir:/srv/fast/vm"}},
		links: map[string]specs.Link{"br0": {}, "docker0": {}},
		mounts: mounts.Table{
			{Mountpoint: "/"}, {Mountpoint: "/srv/fast", FSType: "xfs", Source: "/dev/sdb"}, {Mountpoint: "/mnt/nas", FSType: "nfs4", Source: "nas:/b"},
		},
		labels:     map[string]string{"room": "1", "unused": "x"},
		guests:     []specs.Spec{{NICs: []specs.NIC{{Bridge: "br0"}}, Recovery: specs.Recovery{HostLabels: []string{"room=1"}}}},
		backupDirs: []string{"/mnt/nas/shop", "/var/backups"},
	}
	had := takeInventory(healthy, nil)
	for _, want := range []string{
		"pool fast on the mount /srv/fast (xfs, /dev/sdb): `vmctl pool add fast dir:/srv/fast/vm`", "the bridge br0", "room=1",
		"the mount /mnt/nas (nfs4, nas:/b) for the backups in /mnt/nas/shop",
	} {
		if !strings.Contains(had.String(), want) || len(had) != 4 {
			t.Errorf("%q is not one of four in: %v", want, had)
		}
	}

	failing := healthy
	failing.links, failing.mounts = nil, nil
	for _, failing.pools = range []pool.Statuses{nil, {{Name: "fast", Location: "dir:/srv/fast/vm", Problem: "not mounted"}}} {
		if got := takeInventory(failing, had); !slices.Equal(got, had) {
			t.Errorf("a failing host remembers only: %v", got)
		}
	}

	joining := facts{links: healthy.links, mounts: healthy.mounts, labels: healthy.labels}
	if lacks := had.without(had.presentIn(joining)); len(lacks) != 1 || lacks[0].Kind != kindPool {
		t.Errorf("a host that knows no guest yet lacks: %v", lacks)
	}
	if present := had.presentIn(facts{}); len(present) > 0 {
		t.Errorf("a host without anything has: %v", present)
	}

	bare := facts{guests: healthy.guests, backupDirs: healthy.backupDirs, links: healthy.links}
	if lacks := had.without(takeInventory(bare, nil)); len(lacks) != 3 || strings.Contains(lacks.String(), "br0") {
		t.Errorf("a host with only the bridge lacks: %v", lacks)
	}
}
