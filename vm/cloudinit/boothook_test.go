package cloudinit

import (
	"encoding/base64"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"go.yaml.in/yaml/v4"
)

// guestRoot is a directory with the files of a guest that the boothook uses.
type guestRoot struct {
	t   *testing.T
	dir string
}

func (g guestRoot) write(path, text string) {
	g.t.Helper()
	path = filepath.Join(g.dir, path)
	err := os.MkdirAll(filepath.Dir(path), 0o755)
	if err == nil {
		err = os.WriteFile(path, []byte(text), 0o755)
	}
	if err != nil {
		g.t.Fatal(err)
	}
}

func (g guestRoot) read(path string) string {
	text, _ := os.ReadFile(filepath.Join(g.dir, path))
	return string(text)
}

// boot stores a seed as cloud-init does, and runs the boothook in its vendor data.
func (g guestRoot) boot(instance string, c *CloudInit) {
	g.t.Helper()
	var parts []string
	var usesVendorData bool
	for _, f := range c.files(testGuest) {
		g.write("var/lib/cloud/instances/"+instance+"/"+f.name+".txt", f.text)
		if f.name == "vendor-data" && yaml.Unmarshal([]byte(f.text), &parts) != nil {
			parts = []string{f.text}
		}
		if f.name == "user-data" {
			g.write("var/lib/cloud/instances/"+instance+"/cloud-config.txt", cloudConfigFile(f.text))
			usesVendorData = !strings.Contains(f.text, "enabled: false")
		}
	}

	for _, part := range parts {
		if !usesVendorData || !strings.HasPrefix(part, "#cloud-boothook\n") {
			continue
		}
		script := strings.NewReplacer(" /etc/", " "+g.dir+"/etc/", " /var/", " "+g.dir+"/var/").Replace(part)
		command := exec.Command("sh", "-c", script)
		command.Env = []string{"INSTANCE_ID=" + instance, "PATH=" + g.dir + "/bin:" + os.Getenv("PATH")}
		output, err := command.CombinedOutput()
		if err != nil || len(output) > 0 {
			g.t.Fatalf("the boothook: %v: %s", err, output)
		}
	}
}

// cloudConfigFile returns user data as cloud-init stores it: in block style, and with its aliases.
func cloudConfigFile(userData string) string {
	if !strings.HasPrefix(userData, "#cloud-config\n") {
		return ""
	}

	var document yaml.Node
	_ = yaml.Unmarshal([]byte(userData), &document)
	walkYAML(&document, func(n *yaml.Node) { n.Style, n.HeadComment, n.LineComment, n.FootComment = 0, "", "", "" })

	var text strings.Builder
	encoder := yaml.NewEncoder(&text)
	encoder.SetIndent(2)
	encoder.CompactSeqIndent()
	_ = encoder.Encode(&document)
	return "#cloud-config\n\n---\n" + text.String() + "...\n"
}

func newGuestRoot(t *testing.T) guestRoot {
	g := guestRoot{t, t.TempDir()}
	g.write("etc/cloud/cloud.cfg", "system_info:\n  default_user:\n    name: debian\n")
	passwd := ""
	for _, account := range []string{"anna", "ben", "debian", "git", "root"} {
		passwd += account + ":x:1:1::" + g.dir + "/home/" + account + ":/bin/sh\n"
	}
	g.write("etc/passwd", passwd)
	for _, program := range []string{"systemctl", "sync"} {
		g.write("bin/"+program, "#!/bin/sh\n")
	}
	g.write("bin/chpasswd", "#!/bin/sh\necho \"$@\" \"$(cat)\" >>"+g.dir+"/chpasswd.log\n")
	return g
}

func TestRemovedLoginsAreRevoked(t *testing.T) {
	other := strings.Replace(key, "J7x", "K+/", 1)
	hash := hashPassword("secret", "salt")
	both := key + "\n" + other + "\n"
	first := &CloudInit{User: "anna", SSHKeys: []string{key, other}, Password: hash}
	own := "#cloud-config\nbootcmd: [date]\n"
	compose := own + "write_files:\n- path: /srv/compose.yaml\n  content: |\n    services:\n      web:\n        user: www-data\n"
	users := func(anna, git string) string {
		return own + "users:\n- default\n- {name: anna, ssh_authorized_keys: " + anna + "}\n- {ssh_authorized_keys: " + git + ", name: git}\n"
	}
	list := func(keys ...string) string { return "[" + strings.Join(keys, ", ") + "]" }
	noVendorData := own + "vendor_data: {enabled: false}\n"

	for name, test := range map[string]struct {
		before, after *CloudInit
		keys          map[string]string // by account; all others keep both
		erased        string
	}{
		"nothing":    {before: first, after: first.Clone()},
		"a key":      {first, &CloudInit{User: "anna", SSHKeys: []string{key}, Password: hash}, map[string]string{"anna": key + "\n"}, ""},
		"a password": {first, &CloudInit{User: "anna", SSHKeys: first.SSHKeys}, nil, "-e anna:*\n"},
		"a user":     {first, &CloudInit{User: "ben", SSHKeys: first.SSHKeys, Password: hash}, map[string]string{"anna": ""}, "-e anna:*\n"},
		"all keys":   {first, &CloudInit{User: "anna", Password: hash}, map[string]string{"anna": ""}, ""},
		"all logins": {first, &CloudInit{}, map[string]string{"anna": ""}, "-e anna:*\n"},
		"a key beside user data": {
			&CloudInit{User: "anna", SSHKeys: first.SSHKeys, UserData: own, Revision: 1},
			&CloudInit{User: "anna", SSHKeys: []string{other}, UserData: own}, map[string]string{"anna": other + "\n"}, "",
		},
		"a key in user data": {
			&CloudInit{UserData: own + "ssh_authorized_keys: [" + key + ", " + other + "]\n"},
			&CloudInit{UserData: own + "ssh_authorized_keys: [" + key + "]\n"}, map[string]string{"debian": key + "\n"}, "",
		},
		"a key that moves to another account": {
			&CloudInit{UserData: users(list(key, other), list())},
			&CloudInit{UserData: users(list(key), list(other))}, map[string]string{"anna": key + "\n"}, "",
		},
		"a key that moves from the default user": {
			&CloudInit{UserData: users(list(key), list()) + "ssh_authorized_keys: " + list(other)},
			&CloudInit{UserData: users(list(key, other), list())}, map[string]string{"debian": key + "\n"}, "",
		},
		"a key that moves to the default user": {
			&CloudInit{UserData: users(list(key, other), list())},
			&CloudInit{User: "ben", SSHKeys: []string{other}, UserData: users(list(key), list())}, map[string]string{"anna": key + "\n"}, "",
		},
		"keys that two accounts have shared": {
			&CloudInit{UserData: users("&id001 "+list(other), "*id001")},
			&CloudInit{UserData: users(list(other), list())}, map[string]string{"git": key + "\n"}, "",
		},
		"a key in a script": {
			&CloudInit{UserData: "#!/bin/sh\necho " + other + " >>~debian/.ssh/authorized_keys\n"},
			&CloudInit{UserData: own}, map[string]string{"debian": key + "\n"}, "",
		},
		"a key without vendor data": {
			&CloudInit{UserData: noVendorData + "ssh_authorized_keys: " + list(key, other)},
			&CloudInit{UserData: noVendorData + "ssh_authorized_keys: " + list(key)}, map[string]string{"debian": key + "\n"}, "",
		},
		"a key that is commented out": {
			&CloudInit{UserData: own + "ssh_authorized_keys:\n- " + key + "\n- " + other + "\n"},
			&CloudInit{UserData: own + "ssh_authorized_keys:\n- " + key + "\n  # - " + other + "\n"}, map[string]string{"debian": key + "\n"}, "",
		},
		"a key beside another program's user": {
			&CloudInit{UserData: compose + "ssh_authorized_keys: [" + key + ", " + other + "]\n"},
			&CloudInit{UserData: compose + "ssh_authorized_keys: [" + key + "]\n"}, map[string]string{"debian": key + "\n"}, "",
		},
		"a key in the user data of Proxmox VE": {
			&CloudInit{UserData: own + "user: anna\nssh_authorized_keys: [" + key + ", " + other + "]\n"},
			&CloudInit{UserData: own + "user: anna\nssh_authorized_keys: [" + key + "]\n"}, map[string]string{"anna": key + "\n"}, "",
		},
	} {
		t.Run(name, func(t *testing.T) {
			g := newGuestRoot(t)
			g.write("var/lib/cloud/instances/foreign/user-data.txt", "#cloud-config\nusers:\n- name: git\n  ssh_authorized_keys: ["+key+"]\n")
			g.boot("first", test.before)
			g.write("etc/shadow", "anna:"+hash+":1::\ngit:"+hash+":1::\n")
			accounts := []string{"anna", "debian", "git"}
			for _, account := range accounts {
				g.write("home/"+account+"/.ssh/authorized_keys", both)
			}

			test.after.Revision = 2
			g.boot("second", test.after)
			for _, account := range accounts {
				want, isChanged := test.keys[account]
				if !isChanged {
					want = both
				}
				got := g.read("home/" + account + "/.ssh/authorized_keys")
				if got != want {
					t.Errorf("%s has the keys %q, want %q", account, got, want)
				}
			}
			if g.read("chpasswd.log") != test.erased {
				t.Errorf("chpasswd has run with %q, want %q", g.read("chpasswd.log"), test.erased)
			}

			g.write("home/anna/.ssh/authorized_keys", both)
			g.boot("second", test.after)
			if g.read("home/anna/.ssh/authorized_keys") != both {
				t.Error("a reboot has removed a key that was added inside the guest")
			}
		})
	}
}

func TestCloneGetsItsMachineIDWhateverTheUserDataSays(t *testing.T) {
	g := newGuestRoot(t)
	g.write("etc/machine-id", "original\n")
	g.write("etc/ssh/ssh_host_rsa_key", "original")
	template := &CloudInit{UserData: "#cloud-config\nbootcmd: [date]\nvendor_data:\n  enabled: false\n"}

	g.boot("clone", template.ForClonedGuest())
	if g.read("etc/machine-id") != strings.ReplaceAll(testGuest.UUID, "-", "")+"\n" || g.read("etc/ssh/ssh_host_rsa_key") != "" {
		t.Errorf("the clone has the ID %q, and the key %q", g.read("etc/machine-id"), g.read("etc/ssh/ssh_host_rsa_key"))
	}
}

func TestCloneThatHasBootedKeepsItsIdentity(t *testing.T) {
	g := newGuestRoot(t)
	g.write("etc/machine-id", "known\n")
	g.write("etc/ssh/ssh_host_rsa_key", "known")
	g.write("var/lib/cloud/instances/"+testGuest.UUID+"/sem/config_ssh", "")
	template := &CloudInit{UserData: "#cloud-config\nbootcmd: [date]\n"}

	g.boot(testGuest.UUID, template.ForClonedGuest())
	if g.read("etc/machine-id") != "known\n" || g.read("etc/ssh/ssh_host_rsa_key") != "known" {
		t.Errorf("the clone has the ID %q, and the key %q", g.read("etc/machine-id"), g.read("etc/ssh/ssh_host_rsa_key"))
	}
}

func TestCloneDropsTheIdentityInUserData(t *testing.T) {
	const named = "#cloud-config\nhostname: base\nssh_keys:\n  rsa_private: |\n    a\n\n    b\nusers:\n  - hostname: x\n\"fqdn\": base.example"
	const unnamed = "#cloud-config\nusers:\n  - hostname: x\n"
	const script = "#!/bin/sh\ncat <<E\n#cloud-config\nhostname: other\nE\n"
	const template = "## template: jinja\n#cloud-config\nfqdn: {{ v1.local_hostname }}.example\n"
	message := func(config string) string {
		return "Content-Type: multipart/mixed; boundary=b\n\n--b\nContent-Transfer-Encoding: base64\n\n" +
			base64.StdEncoding.EncodeToString([]byte(config)) + "\n\n--b\n\n" + script + "\n--b\n\n" + config + "\n--b--\n"
	}

	typedPart := func(config string) string {
		return "Content-Type: multipart/mixed; boundary=b\n\n--b\nContent-Type: text/cloud-config\n\n" + config + "\n--b--\n"
	}
	archived := func(line string) string {
		return "#cloud-config-archive\n- content: |\n" + line + "    locale: C\n- |\n  #!/bin/sh\n  hostname: x\n"
	}

	for userData, want := range map[string]string{
		"": "", named: unnamed, script: script, template + "hostname: base\n": template, message(named): message(unnamed),

		"#cloud-config\n  hostname: base\n  locale: C\n":              "#cloud-config\nlocale: C\n",
		"#cloud-config\n{hostname: base, locale: C}\n":                "#cloud-config\n{locale: C}\n",
		"#cloud-config\nhostname: &h base\nfinal_message: *h\n":       "#cloud-config\nfinal_message: base\n",
		"#cloud-config\nssh_keys:\n  a: b\n# c\n  d: e\nlocale: no\n": "#cloud-config\nlocale: no\n",
		"#cloud-config\nlocale:    C\n":                               "#cloud-config\nlocale:    C\n",

		typedPart("hostname: base\nlocale: C\n"): typedPart("locale: C\n"),
		archived("    hostname: base\n"):         archived(""),
	} {
		original := &CloudInit{UserData: userData}
		for _, clone := range []*CloudInit{original.ForClonedGuest(), original.ForCloneAt(nil, "", nil)} {
			if clone.UserData != want {
				t.Errorf("%q has become %q, want %q", userData, clone.UserData, want)
			}
		}
	}
}
