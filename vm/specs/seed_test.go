package specs

import (
	"fmt"
	"strings"
	"testing"

	"vmctl/vm/cloudinit"
)

func seededSpec(networkConfig string) Spec {
	return Spec{
		Name: "web", NICs: []NIC{{Type: NICBridge, Bridge: "br0", MAC: "52:54:00:aa:bb:01"}},
		CloudInit: &cloudinit.CloudInit{NetworkConfig: networkConfig, Revision: 3},
	}
}

func TestInstanceIDFollowsEveryInputOfTheSeed(t *testing.T) {
	for name, test := range map[string]struct {
		change func(*Spec)
		want   int
	}{
		"the bridge":      {func(s *Spec) { s.NICs[0].Bridge = "br1" }, 3},
		"the MAC address": {func(s *Spec) { s.NICs[0].MAC = "52:54:00:aa:bb:02" }, 4},
		"the name":        {func(s *Spec) { s.Name = "till" }, 4},
		"both name and user": {func(s *Spec) {
			s.Name = "till"
			s.CloudInit.User = "anna"
		}, 4},
	} {
		changed := seededSpec("")
		test.change(&changed)
		got := changed.WithSeedRevisedAfter(seededSpec("")).CloudInit.Revision
		if got != test.want || changed.CloudInit.Revision != 3 {
			t.Errorf("after a change of %s, the revision is %d, want %d", name, got, test.want)
		}
	}
}

func TestCloudInitThatReturnsIsANewInstance(t *testing.T) {
	without := seededSpec("")
	without.CloudInit = nil

	seen := map[int]bool{0: true, 1: true, 2: true, 3: true}
	for _, user := range []string{"anna", "ben"} {
		again := seededSpec("")
		again.CloudInit = &cloudinit.CloudInit{User: user}
		again = again.WithSeedRevisedAfter(without)

		revision := again.CloudInit.Revision
		if seen[revision] || again.WithSeedRevisedAfter(without).CloudInit.Revision != revision {
			t.Errorf("%s gets the revision %d", user, revision)
		}
		seen[revision] = true
	}
}

func TestNetworkConfigMustFitANIC(t *testing.T) {
	for config, fits := range map[string]bool{
		"version: 2\nethernets: {enp1s0: {dhcp4: true}}":                                      false,
		"version: 2\nethernets: {enp1s0: {dhcp4: true}, enp0s20: {dhcp4: true}}":              true,
		"network: {version: 2, ethernets: {eth0: {dhcp4: true}}}":                             true,
		"version: 2\nethernets: {lan: {match: {name: 'en*'}}}":                                true,
		"version: 2\nethernets: {lan: {match: {driver: virtio_net}}}":                         true,
		"version: 2\nethernets: {eth0: {match: {macaddress: '52:54:00:aa:bb:09'}}}":           false,
		"version: 1\nconfig: [{type: physical, name: ens3}]":                                  false,
		"version: 1\nconfig: [{type: physical, name: lan, mac_address: '52:54:00:AA:BB:01'}]": true,
		"config: disabled": true,
	} {
		spec := seededSpec(config)
		err := spec.CheckCloudInitPasses(Spec{})
		if (err == nil) != fits || (!fits && !strings.Contains(fmt.Sprint(err), "enp0s20 (52:54:00:aa:bb:01)")) {
			t.Errorf("%q: %v", config, err)
		}
		if spec.CheckCloudInitPasses(spec) != nil {
			t.Errorf("%q: an existing guest cannot be changed", config)
		}
	}
}

func TestSecondDocumentIsRefusedOnlyInNewUserData(t *testing.T) {
	const two = "#cloud-config\nlocale: C\n---\npackages: [nginx]\n"
	for userData, isRefused := range map[string]bool{
		two:                               true,
		"#cloud-config\nlocale: C\n---\n": true,
		"#cloud-config-archive\n- a: b\n---\n- c: d\n":                             true,
		"Content-Type: multipart/mixed; boundary=b\n\n--b\n\n" + two + "\n--b--\n": true,

		"#cloud-config\n":                                  false,
		"#cloud-config\n---\nlocale: C\n...\n":             false,
		"#cloud-config\nfinal_message: |\n  a\n  ---\n  b": false,
		"#!/bin/sh\ncat <<E\na\n---\nb\nE\n":               false,
	} {
		spec := Spec{CloudInit: &cloudinit.CloudInit{UserData: userData}}
		other := Spec{CloudInit: &cloudinit.CloudInit{UserData: two + "#"}}
		for _, old := range []Spec{{}, other} {
			if err := spec.CheckCloudInitPasses(old); (err != nil) != isRefused {
				t.Errorf("%q: got %v", userData, err)
			}
		}

		if len(spec.CloudInit.Check(0)) > 0 || spec.CheckCloudInitPasses(spec) != nil {
			t.Errorf("%q is refused in a stored spec", userData)
		}
	}
}
