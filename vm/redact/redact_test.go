package redact

import (
	"strings"
	"testing"
)

func TestText(t *testing.T) {
	for text, want := range map[string]string{
		"fetch https://anna:hunter2@host/a.img: refused":             "fetch https://anna:xxxxx@host/a.img: refused",
		"https://anna@example.com:hun/t@r#2@host/a":                  "https://xxxxx@example.com:xxxxx@host/a",
		`parse "s3:https://anna:hun ter2@host/b": bad`:               `parse "s3:https://anna:xxxxx@host/b": bad`,
		`parse "http://a:hun/ter@h": invalid port ":hun" after host`: `parse "http://a:xxxxx@h": invalid port "xxxxx" after host`,
		"https://ghp_token@host/a":                                   "https://xxxxx@host/a",
		`"s3:AKIA:/se/cret@host/bucket" is none`:                     `"s3:AKIA:xxxxx@host/bucket" is none`,
		"--from root:hunter2@10.0.0.1":                               "--from root:xxxxx@10.0.0.1",
		"fetch https://host/a?X-Amz-Signature=abc&b=c: 403":          "fetch https://host/a?xxxxx: 403",
		`"user=anna,password=hunter2,ip=dhcp"`:                       `"user=anna,password=xxxxx,ip=dhcp"`,
		"no guest vmctl_ABCDEFGHIJKLMNOPQRSTUVWXYZ":                  "no guest vmctl_xxxxx",
		"dial vmctl-g6RraW5k" + strings.Repeat("aB_-", 20):           "dial vmctl-xxxxx",
		"open ABCDE-FGHIJ-KLMNO-PQRST-UVWXY-Z: no such file":         "open xxxxx: no such file",
		"stat /root/https:/anna:hunter2@host/a.iso: no such file":    "stat /root/https:/anna:xxxxx@host/a.iso: no such file",
		"no directory /root/smb:/anna:hun/ter2@nas/share":            "no directory /root/smb:/anna:xxxxx@nas/share",
		"image=/root/https:/ghp_token@host/a":                        "image=/root/https:/xxxxx@host/a",
		"stat /root/https:/host/a.iso?sig=abc: no such file":         "stat /root/https:/host/a.iso?xxxxx: no such file",
		"use ssh://root@HOST[:PORT], or ssh://root@host:22":          "",
		"dir:/mnt/pool/@backups, mail ops@example.com, a:7440":       "",
		"wrong key: no key was given; --password: EOF":               "",
		"is https://host/a there?":                                   "",
		"as in tcp:5432@10.0.20.0/24 or udp:53@fd00::1":              "",
		"pool ceph is rbd:vmctl@guests":                              "",
		"vmctl-guest-651268ef-3396-4761-8958-0b177f74e163":           "",
	} {
		if want == "" {
			want = text
		}
		if got := Text(text); got != want {
			t.Errorf("%s\n got %s\nwant %s", text, got, want)
		}
	}
}

// FuzzURL checks that a password is masked whatever characters it contains.
func FuzzURL(f *testing.F) {
	for _, seed := range []string{"", "a b", "@", "/", "%zz", `"`, "#?", "\n", "://"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, middle string) {
		address := "https://anna:BEGIN" + middle + "END@host/file"
		if got := URL(address); got != "https://anna:xxxxx@host/file" {
			t.Errorf("%q becomes %q", address, got)
		}
		KnownSecrets(Text(middle), FindSecrets(middle)) // must not panic
	})
}
