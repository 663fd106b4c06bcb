package convert

import (
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
)

// place is a setting of a description, with its parent and its path.
type place struct {
	*setting
	parent *setting
	path   string
}

// placesIn returns s and all below it, except for what has been dismissed.
func placesIn(s, parent *setting, path string) []place {
	if s.isDismissed {
		return nil
	}

	places := []place{{s, parent, path + s.name}}
	for _, child := range s.children {
		places = append(places, placesIn(child, s, path+s.name+"/")...)
	}
	return places
}

// sample is a description that a test reads again and again, each time with one change.
type sample struct {
	t    *testing.T
	file string
	data []byte
}

func forEachSample(t *testing.T, test func(sample)) {
	files, err := filepath.Glob("testdata/*.*")
	if err != nil || len(files) == 0 {
		t.Fatal(files, err)
	}

	for _, file := range files {
		data, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		test(sample{t, file, data})
	}
}

// parse returns the places of the description before any reader has seen it.
func (s sample) parse() []place {
	root, err := parseSettings(s.file, s.data)
	if err != nil {
		s.t.Fatal(err)
	}
	return placesIn(root, nil, "")
}

// read returns the guest, and the indexes of the places that its reader has taken and not dismissed.
func (s sample) read() (g SourceGuest, taken []int) {
	places := s.parse()
	g, err := readGuest(places[0].setting, "")
	if err != nil {
		s.t.Fatal(s.file, err)
	}

	remaining := placesIn(places[0].setting, nil, "")
	for i, p := range places {
		if p.isTaken && slices.Contains(remaining, p) {
			taken = append(taken, i)
		}
	}
	return g, taken
}

// readChanged returns the guest after a change at the i-th place. A description that is then refused gives no guest.
func (s sample) readChanged(i int, change func(place)) SourceGuest {
	places := s.parse()
	change(places[i])
	g, err := readGuest(places[0].setting, "")
	if err != nil {
		return SourceGuest{}
	}
	return g
}

func removeSetting(p place) {
	p.parent.children = slices.DeleteFunc(p.parent.children, func(s *setting) bool { return s == p.setting })
	if p.parent.byName[p.name] == p.setting {
		delete(p.parent.byName, p.name)
	}
}

// A reader that takes a setting and drops it would keep it off the list.
func TestEveryTakenSettingIsUsed(t *testing.T) {
	forEachSample(t, func(s sample) {
		original, taken := s.read()
		for _, i := range taken {
			isUsed := !reflect.DeepEqual(original, s.readChanged(i, removeSetting))
			for _, value := range []string{"7", "efi", "local", "virtio1"} {
				changed := s.readChanged(i, func(p place) { p.value = value })
				changed.OtherSettings = original.OtherSettings
				isUsed = isUsed || !reflect.DeepEqual(original, changed)
			}

			if !isUsed {
				t.Errorf("%s: %s is taken, but makes no difference to the guest", s.file, s.parse()[i].path)
			}
		}
	})
}

// An unknown setting must be listed wherever it is beside or below one that is taken.
func TestEveryUnknownSettingIsListed(t *testing.T) {
	forEachSample(t, func(s sample) {
		_, taken := s.read()
		for _, i := range taken {
			path := s.parse()[i].path
			if strings.Contains(path, "/MediaRegistry/") || strings.Contains(path, "/OperatingSystemSection/") {
				continue // knownSettings explains all that is in these
			}

			for _, unknown := range []setting{{name: "unheard", value: "0"}, {name: "unheard", value: "false"}, {name: "unheard", isElement: true}} {
				beside := s.readChanged(i, func(p place) { p.parent.add(new(unknown)) })
				below := s.readChanged(i, func(p place) { p.add(new(unknown)) })
				if !strings.Contains(fmt.Sprint(beside.OtherSettings), "unheard") || !strings.Contains(fmt.Sprint(below.OtherSettings), "unheard") {
					t.Errorf("%s: a setting at %s is dropped without a word", s.file, path)
				}
			}
		}
	})
}

func TestEveryKnownSettingIsExplained(t *testing.T) {
	for _, row := range knownSettings {
		if (row.reason == "") == (row.omitted == "") {
			t.Errorf("%s needs either a reason or a phrase", row.keys)
		}
	}
}

func TestWhatIsLeftOut(t *testing.T) {
	down := func(network string) string { return `the network "` + network + `" of NIC 2, which was disconnected` }
	hostPort := func(device string) string {
		return `the host's serial port "` + device + "\" (see `vmctl device add --help`)"
	}
	for file, want := range map[string][]string{
		"unusual.conf": {down("vmbr1"), hostPort("/dev/ttyS1"), omittedBalloon, omittedMTU, omittedDiskLimit, "kvm", "scsi0.backup"},
		"unusual.ovf": {
			"a serial port", "a disk that is not attached", omittedLimits,
			"Item/Connection/@ipAddress", "VirtualSystem/GuestCustomizationSection", "smbios.assettag", "virtualdiskformat",
		},
		"unusual.vbox": {
			down("shared"), "a serial port", omittedLimits, "forwarded ports",
			"BIOS/TimeOffset/@value", "Network/Adapter/@promiscuousModePolicy", "VBoxInternal/Devices/ahci/0/Config/Port0/SerialNumber",
		},
		"unusual.vmx": {
			down("dvportgroup-7"), hostPort("COM3"), omittedSockets, omittedNesting,
			"ethernet0.checkmacaddress", "guestinfo.userdata", "line 29", "scsi0:0.sharing",
		},
		"unusual.xml": {
			omittedBalloon, down("lan/dmz"), hostPort("/dev/ttyS1"), `the channel "com.example.till"`, omittedMTU, "devices/disk/shareable",
			"devices/interface/@trustGuestRxFilters", "devices/iommu", "disk/blockio/@logical_block_size", "kvm/hidden/@state", "on_reboot",
		},
	} {
		data, err := os.ReadFile(filepath.Join("testdata", file))
		if err != nil {
			t.Fatal(err)
		}

		g := mustParse(t, file, string(data))
		if got := slices.Concat(g.OmittedFeatures, g.OtherSettings); !slices.Equal(got, want) {
			t.Errorf("%s:\n got %q\nwant %q", file, got, want)
		}
	}
}

func TestFirewallOptionsAreListed(t *testing.T) {
	g := mustParse(t, "1.conf", "cores: 1\nnet0: virtio,bridge=a,firewall=1")
	g.AddProxmoxFirewall([]byte("[OPTIONS]\nenable: 1\ndhcp: 1\nlog_level_in: info\n[NEW]\nthing"))
	if got := strings.Join(g.OtherSettings, "; "); got != "line 6 of the firewall; log_level_in" {
		t.Errorf("got %s", got)
	}
}

func TestWindowsInUTCIsNoted(t *testing.T) {
	for _, test := range []struct {
		file, text string
		isNoted    bool
	}{
		{"1.conf", "ostype: win11\nlocaltime: 0", true},
		{"1.conf", "ostype: win11", false},
		{"1.conf", "ostype: l26\nlocaltime: 0", false},
		{"a.xml", `<domain><features><hyperv/></features><clock offset="utc"/></domain>`, true},
		{"a.xml", `<domain><features><hyperv/></features><clock offset="localtime"/></domain>`, false},
	} {
		notes := strings.Join(mustParse(t, test.file, test.text).Notes, "; ")
		if strings.Contains(notes, "RealTimeIsUniversal") != test.isNoted {
			t.Errorf("%+v: the notes are %q", test, notes)
		}
	}
}
