package cloudinit

import (
	"bytes"
	"encoding/binary"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"unicode/utf16"
	"unicode/utf8"

	"go.yaml.in/yaml/v4"

	"vmctl/store/needtest"
)

const key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ7xLRPOTmRjgYDEtAQ0+7hGB1cb1hNGe+6IJcEKVUA6"

var testGuest = GuestIdentity{UUID: "c0ffee00-0000-4000-8000-000000000001", Name: "web", MACs: []string{"52:54:00:00:00:01", "52:54:00:00:00:02"}}

// TestHashPassword compares the hashes with those from `openssl passwd -6`.
func TestHashPassword(t *testing.T) {
	for _, test := range [][3]string{
		{"Hello world!", "saltstring", "$6$saltstring$svn8UoSVapNtMuq1ukKS4tPQd8iKwSMHWjl/O817G3uBnIFNjnQJuesI68u4OTLiBFdcbYEdFCoEOfaS35inz1"},
		{"a much longer password with more than sixty-four characters, just to be sure of it äöü", "abcdefghijklmnop",
			"$6$abcdefghijklmnop$IlJ/GyCNKD76BKUca8s1kdXXWgCHkvKrjeD9NIiGyM7QgAsHHwzxSMVK.gO9J1XZgEvNY60ua.cGlXAp88XPe/"},
	} {
		if got := hashPassword(test[0], test[1]); got != test[2] {
			t.Errorf("%q: %s", test[0], got)
		}
	}
}

func TestNormalized(t *testing.T) {
	typed := &CloudInit{User: "anna", Password: "$ecret: #1", SSHKeys: []string{" " + key + "\n"}}
	normalized := typed.Normalized()
	if !isHash(normalized.Password) || normalized.SSHKeys[0] != key || typed.SSHKeys[0] == key || !reflect.DeepEqual(normalized.Normalized(), normalized) {
		t.Errorf("got %+v from normalizing %+v", normalized, typed)
	}
	if parts := strings.Split(normalized.Password, "$"); hashPassword(typed.Password, parts[2]) != normalized.Password {
		t.Errorf("%s is not the hash of the password", normalized.Password)
	}
}

// TestWithRevisionAfter checks that the revision and instance ID change exactly when the
// configuration does.
func TestWithRevisionAfter(t *testing.T) {
	first := &CloudInit{User: "anna", SSHKeys: []string{key}}
	if same := first.Clone().WithRevisionBumpedIfChanged(first); same.Revision != 0 {
		t.Errorf("the revision is %d although nothing changed", same.Revision)
	}
	second := &CloudInit{User: "anna", SSHKeys: []string{key, key}}
	if second = second.WithRevisionBumpedIfChanged(first); second.Revision != 1 || first.Clone().WithRevisionBumpedIfChanged(second).Revision != 2 {
		t.Errorf("the revision is %d", second.Revision)
	}
	for _, c := range []*CloudInit{first, second} {
		files := c.files(testGuest)
		if again := strings.Contains(files[0].text, testGuest.UUID+"-1"); again != (c == second) {
			t.Errorf("revision %d: %s", c.Revision, files[0].text)
		}
		if keeps := strings.Contains(files[1].text, "ssh_deletekeys: false"); keeps != (c == second) {
			t.Errorf("revision %d: %s", c.Revision, files[1].text)
		}
	}
}

// TestForClone checks that a clone keeps the login settings but not the original's addresses or
// revision.
func TestForClone(t *testing.T) {
	first := &CloudInit{User: "anna", SSHKeys: []string{key}, IP: []string{"10.0.0.5/24"}, Gateway: "10.0.0.1", DNS: []string{"10.0.0.1"}, Revision: 2}
	if got := first.ForClonedGuest(); !reflect.DeepEqual(got, &CloudInit{User: "anna", SSHKeys: []string{key}, Cloned: true}) || first.Revision != 2 {
		t.Errorf("the clone's cloud-init settings are %+v", got)
	}
	if got := (*CloudInit)(nil).ForClonedGuest(); got != nil {
		t.Errorf("a guest without a seed has a clone with %+v", got)
	}
}

// parseSeedFile returns the decoded YAML of a seed file.
func parseSeedFile(t *testing.T, c *CloudInit, name string) (value map[string]any) {
	t.Helper()
	for _, f := range c.files(testGuest) {
		if f.name == name {
			if err := yaml.Unmarshal([]byte(f.text), &value); err != nil {
				t.Fatalf("%s: %v\n%s", name, err, f.text)
			}
		}
	}
	return value
}

func TestFiles(t *testing.T) {
	c := &CloudInit{
		User: "anna", SSHKeys: []string{key + ` "anna": {desk} # ä`}, Password: "$6$a$b",
		IP: []string{"10.0.0.5/24,fd00::5/64", dhcp}, Gateway: "10.0.0.1,fe80::1", DNS: []string{"10.0.0.2"},
	}
	if problems := c.Check(2); problems != nil {
		t.Fatal(problems)
	}
	if got, want := parseSeedFile(t, c, "user-data"), (map[string]any{
		"ssh_pwauth": true, "manage_etc_hosts": "localhost",
		"user": map[string]any{"name": "anna", "ssh_authorized_keys": []any{c.SSHKeys[0]}, "lock_passwd": false, "hashed_passwd": "$6$a$b"},
	}); !reflect.DeepEqual(got, want) {
		t.Errorf("user data %v", got)
	}
	dns := []any{"10.0.0.2"}
	if got, want := parseSeedFile(t, c, "network-config"), (map[string]any{"version": 1, "config": []any{
		map[string]any{"type": "physical", "name": "eth0", "mac_address": testGuest.MACs[0], "subnets": []any{
			map[string]any{"type": "static", "address": "10.0.0.5/24", "gateway": "10.0.0.1", "dns_nameservers": dns},
			map[string]any{"type": "static6", "address": "fd00::5/64", "gateway": "fe80::1", "dns_nameservers": dns},
		}},
		map[string]any{"type": "physical", "name": "eth1", "mac_address": testGuest.MACs[1], "subnets": []any{map[string]any{"type": "dhcp"}}},
	}}); !reflect.DeepEqual(got, want) {
		t.Errorf("network %v\nwant    %v", got, want)
	}
	if got := c.StaticAddresses(); !reflect.DeepEqual(got, []string{"10.0.0.5", "fd00::5"}) {
		t.Errorf("addresses %v", got)
	}
	c.UserData, c.IP = "#!/bin/sh\ntrue\n", nil
	if parseSeedFile(t, c, "vendor-data")["user"] == nil || parseSeedFile(t, c, "network-config") != nil {
		t.Error("custom user data must preserve the vendor data, and no address must mean no network-config")
	}
}

// FuzzQuoteYAML checks that any quoted text stays on one line and parses back to the same string.
func FuzzQuoteYAML(f *testing.F) {
	for _, text := range []string{"", "yes", "010", "1:20", "a: b # c", "\x7f\u0085\u2028\ufeff\U0001F600", "\"\\\n\t\r\x00", "- x", "{}", "ключ"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if !utf8.ValidString(text) {
			return
		}
		written := quoteYAML(text)
		var got struct{ A, B any }
		err := yaml.Unmarshal([]byte("a: "+written+"\nb: "+written+"\n"), &got)
		if err != nil || got.A != text || got.B != text || strings.ContainsAny(written, "\r\n") {
			t.Errorf("%q is written as %s and read as %q, %v", text, written, got.A, err)
		}
	})
}

func TestCheck(t *testing.T) {
	for want, c := range map[string]*CloudInit{
		`user "Anna"`:                    {User: "Anna", Password: "$6$a$b"},
		"user is missing":                {SSHKeys: []string{key}},
		"cannot log in":                  {User: "anna"},
		"or is cut off":                  {User: "anna", SSHKeys: []string{key[:60]}},
		"is not a public key":            {User: "anna", SSHKeys: []string{"ssh-ed25519 AAAA"}},
		"a key must be one line of text": {User: "anna", SSHKeys: []string{key + "\nruncmd: [reboot]"}},
		"bytes together":                 {User: "anna", SSHKeys: []string{key + " " + strings.Repeat("x", maxTextSize)}},
		"begin with #cloud-config":       {UserData: "packages: [nginx]"},
		"line 2 or above":                {UserData: "#cloud-config\na: [\n"},
		"line 2 or below":                {UserData: "#cloud-config\r\npackages: [nginx, git\r\n\r\ntimezone: UTC\r\n"},
		"a mapping is expected":          {UserData: "#cloud-config\n- a\n"},
		"but the limit is":               {UserData: "#!" + strings.Repeat("x", maxTextSize)},
		"is not UTF-8 text":              {UserData: "#!\xff"},
		"such as 10.0.0.5/24, or dhcp":   {IP: []string{"10.0.0.5"}},
		"cannot be the address":          {IP: []string{"10.0.0.0/24"}},
		"addresses are given for 3 NICs": {IP: []string{dhcp, dhcp, dhcp}},
		"cannot be reached from":         {IP: []string{"10.0.0.5/24"}, Gateway: "10.0.1.1"},
		"gateway 10.0.0.1: give":         {Gateway: "10.0.0.1"},
		`gateway "router" is not`:        {IP: []string{"10.0.0.5/24"}, Gateway: "router"},
		"dns 10.0.0.1: give the guest":   {DNS: []string{"10.0.0.1"}},
		"cannot be reached from 10.0.0":  {IP: []string{"10.0.0.5/24"}, Gateway: "10.0.0.5"},
	} {
		if problems := c.Check(2); len(problems) != 1 || !strings.Contains(problems[0].Text, want) {
			t.Errorf("%+v: %q, want %q", c, problems, want)
		}
	}
	for _, good := range []*CloudInit{
		nil, {}, {User: "root", SSHKeys: []string{`from="10.0.0.0/8",no-pty ` + key + " comment"}}, {User: "anna", UserData: "#cloud-config\n"},
		{IP: []string{"10.0.0.5/32"}, Gateway: "192.0.2.1"},
		{IP: []string{"10.0.0.4/31"}, Gateway: "10.0.0.5"},
		{IP: []string{"", "fd00::5/64"}, Gateway: "fe80::1"},
		{UserData: "## template: jinja\n#cloud-config\n{% x %}"},
	} {
		if problems := good.Check(2); problems != nil {
			t.Errorf("%+v: %q", good, problems)
		}
	}
}

// TestImage reads the files back as Linux does, through both the ISO 9660 and the Joliet tree.
func TestImage(t *testing.T) {
	needtest.Programs(t, "blkid")
	c := &CloudInit{User: "anna", Password: "$6$a$b", IP: []string{"10.0.0.5/24"}, UserData: "#!/bin/sh\n" + strings.Repeat("true\n", 3000)}
	image, err := c.BuildSeedISO(testGuest)
	if err != nil || len(image) != imageSize {
		t.Fatal(len(image), err)
	}
	for at, plain := range map[int]func(string) string{
		primaryDescriptorSector: func(name string) string { return strings.ToLower(strings.TrimSuffix(name, ".;1")) },
		jolietDescriptorSector: func(name string) string {
			var units []uint16
			for i := 0; i < len(name); i += 2 {
				units = append(units, binary.BigEndian.Uint16([]byte(name[i:])))
			}
			return strings.TrimSuffix(string(utf16.Decode(units)), ";1")
		},
	} {
		root := image[at*sectorSize+156:]
		dir := image[binary.LittleEndian.Uint32(root[2:])*sectorSize:][:binary.BigEndian.Uint32(root[14:])]
		found := map[string]string{}
		for dir[0] != 0 {
			r := dir[:dir[0]]
			if name := string(r[33 : 33+r[32]]); len(name) > 1 {
				from := binary.LittleEndian.Uint32(r[2:]) * sectorSize
				found[plain(name)] = string(image[from : from+binary.LittleEndian.Uint32(r[10:])])
			}
			dir = dir[dir[0]:]
		}
		want := map[string]string{}
		for _, f := range c.files(testGuest) {
			want[f.name] = f.text
		}
		if len(want) != 4 || !reflect.DeepEqual(found, want) {
			t.Errorf("the tree at %d has %q", at, found)
		}
	}
	path := filepath.Join(t.TempDir(), "seed.iso")
	if err := os.WriteFile(path, image, 0o600); err != nil {
		t.Fatal(err)
	}
	out, err := exec.Command("blkid", "-p", "-o", "export", path).CombinedOutput()
	if err != nil || !bytes.Contains(out, []byte("\nLABEL=cidata\n")) || !bytes.Contains(out, []byte("TYPE=iso9660\n")) {
		t.Errorf("blkid: %v: %s", err, out)
	}
	c.UserData = strings.Repeat("x", imageSize)
	if _, err := c.BuildSeedISO(testGuest); err == nil {
		t.Error("an oversized seed was accepted")
	}
}

func TestCloneIdentifiesItselfToDHCPByMAC(t *testing.T) {
	for nic, ip := range [][]string{nil, {"", "dhcp"}} {
		nics, _ := parseSeedFile(t, new(CloudInit).ForCloneAt(ip, "", nil), "network-config")["ethernets"].(map[string]any)
		got, _ := nics[[]string{"eth0", "eth1"}[nic]].(map[string]any)
		match := map[string]any{"macaddress": testGuest.MACs[nic]}
		if len(nics) != 1 || got["dhcp4"] != true || got["dhcp-identifier"] != "mac" || !reflect.DeepEqual(got["match"], match) {
			t.Errorf("with the addresses %q: %v", ip, nics)
		}
	}
}

func TestOwnNetworkConfig(t *testing.T) {
	own := &CloudInit{NetworkConfig: "network:\n  version: 2\n  ethernets: {eth0: {addresses: [10.0.0.5/24]}}\n"}
	if files := own.files(GuestIdentity{}); own.Check(1) != nil || !slices.Contains(files, seedFile{"network-config", own.NetworkConfig}) {
		t.Errorf("the problems are %q, and the files %q", own.Check(1), files)
	}
	if own.ForClonedGuest().NetworkConfig+own.ForCloneAt(nil, "", nil).NetworkConfig != "" {
		t.Error("a clone inherits the addresses")
	}
	for _, bad := range []CloudInit{
		{NetworkConfig: "ethernets: {}"}, {NetworkConfig: "version: [2"}, {NetworkConfig: "version: 2", IP: []string{dhcp}},
		{NetworkConfig: "version: 1\nconfig:\n- mac_address: 52:54:00:12:34:56"},
	} {
		if bad.Check(1) == nil {
			t.Errorf("%+v is accepted", bad)
		}
	}
}
