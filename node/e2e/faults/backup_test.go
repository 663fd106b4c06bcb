package faults

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/e2e/lab"
)

// mustVmctl runs a vmctl command that must succeed and returns its output.
func (s *site) backupStep(h *lab.Host, args ...string) string {
	s.t.Helper()
	out, code := s.vmctl(h, args...)
	if code != 0 {
		s.t.Fatalf("on %s: vmctl %s: %s", h.Name, strings.Join(args, " "), out)
	}
	return out
}

// addBackupTarget adds a directory backup target with the given name and returns its path. The
// directory is created if needed.
func (s *site) addBackupPlace(h *lab.Host, name, keyFile string) string {
	s.t.Helper()
	dir := filepath.Join(s.dir, name)
	s.must(os.MkdirAll(dir, 0o700))
	s.backupStep(h, "backup", "place", "add", name, "dir:"+dir, "--key-file", filepath.Join(s.dir, keyFile))
	return dir
}

// dbDiskPath returns the path of the disk of guest db.
func (s *site) backupDisk(h *lab.Host) string {
	s.t.Helper()
	var v struct{ Disks []struct{ Path string } }
	s.must(json.Unmarshal([]byte(s.backupStep(h, "vm", "show", "db", "--output", "json")), &v))
	return v.Disks[0].Path
}

// backUpWithLabel fills the disk of guest db with pseudo-random data that starts with label, backs
// the guest up, and returns the path of the new snapshot record in the repository.
func (s *site) backUpAs(h *lab.Host, place, word string) string {
	s.t.Helper()
	var seed [32]byte
	copy(seed[:], word)
	data := make([]byte, 1<<20)
	_, _ = rand.NewChaCha8(seed).Read(data)
	copy(data, word+"\n")
	s.must(os.WriteFile(s.backupDisk(h), data, 0o600))
	before := s.backupFiles(place, "snapshots/*")
	s.backupStep(h, "backup", "run", "db", "--to", place)
	return slices.DeleteFunc(s.backupFiles(place, "snapshots/*"), func(path string) bool { return slices.Contains(before, path) })[0]
}

func (s *site) backupFiles(place, pattern string) []string {
	paths, err := filepath.Glob(filepath.Join(s.dir, place, pattern))
	s.must(err)
	return paths
}

// restoreAndReadLabel restores guest db and returns the label at the start of its disk.
func (s *site) restoredWord(h *lab.Host, flags ...string) string {
	s.t.Helper()
	s.backupStep(h, append([]string{"backup", "restore", "db"}, flags...)...)
	data, err := os.ReadFile(s.backupDisk(h))
	s.must(err)
	word, _, _ := strings.Cut(string(data), "\n")
	return word
}

// expectMissingRecordDetected temporarily removes a snapshot record from the repository. It returns
// a problem unless both check and prune fail on h and prune leaves all packs in place.
func (s *site) noticesMissing(h *lab.Host, place, record string) string {
	s.t.Helper()
	aside, packs := filepath.Join(s.dir, "aside"), s.backupFiles(place, "packs/*/*")
	s.must(os.Rename(record, aside))
	defer func() { s.must(os.Rename(aside, record)) }()
	if _, code := s.vmctl(h, "backup", "check", place); code == 0 {
		return "check passes"
	}
	if _, code := s.vmctl(h, "backup", "prune", place); code == 0 || !slices.Equal(packs, s.backupFiles(place, "packs/*/*")) {
		return "prune goes ahead"
	}
	return ""
}

// TestBackupRepository checks that two clusters can share one repository without restoring or
// pruning each other's backups, and that USB disks can be rotated. Host a is production; host b is
// a disaster recovery drill.
func TestBackupRepository(t *testing.T) {
	var records []string
	regress(t, func(s *site) {
		s.must(s.A.PowerOn(s.t.Context()))
		s.must(s.B.PowerOn(s.t.Context()))
		s.backupStep(s.A, "vm", "create", "db", "--memory", "32M", "--disk", "1M")
		s.addBackupPlace(s.A, "nas", "key")
		records = []string{s.backUpAs(s.A, "nas", "first")}
		s.backupStep(s.A, "cluster", "init", "shop") // the host must keep ownership of its earlier backup
		s.backupStep(s.B, "cluster", "init", "drill")
		s.backupStep(s.A, "backup", "run", "db", "--schedule", "yearly", "--keep-last", "7")
		records = append(records, s.backUpAs(s.A, "nas", "second"), s.backUpAs(s.A, "nas", "production"))
		s.addBackupPlace(s.B, "nas", "key")
	}, []fault{
		{"another host misses a missing record", "check passes", func(s *site) string { return s.noticesMissing(s.B, "nas", records[2]) }},
		{"its own cluster misses an older record", "check passes", func(s *site) string { return s.noticesMissing(s.A, "nas", records[1]) }},
		{"the schedule is lost with a restore", "no schedule", func(s *site) string {
			s.restoredWord(s.B)
			if out := s.backupStep(s.B, "backup", "place", "ls"); !strings.Contains(out, "yearly") || !strings.Contains(out, "7 last") {
				return "no schedule: " + out
			}
			return ""
		}},
		{"status hides that a restored guest has no backups", "it says", func(s *site) string {
			s.backupStep(s.B, "backup", "run", "db", "--schedule", "off")
			if out, _ := s.vmctl(s.B, "status"); !strings.Contains(out, "NO BACKUPS") {
				return "it says " + out
			}
			return ""
		}},
		{"production restores the drill's backup", "it has drill", func(s *site) string {
			s.backUpAs(s.B, "nas", "drill")
			if word := s.restoredWord(s.A); word != "production" {
				return "it has " + word
			}
			return ""
		}},
		{"the list has no origins", "DESCRIPTION", func(s *site) string {
			if out := s.backupStep(s.A, "backup", "ls"); strings.Count(out, " shop") != 3 || !strings.Contains(out, "drill (foreign") {
				return out
			}
			return ""
		}},
		{"the drill's prune removes production's backups", "1 of 4", func(s *site) string {
			s.backupStep(s.B, "backup", "prune", "nas", "--vm", "db", "--keep-last", "1")
			if left := len(s.backupFiles("nas", "snapshots/*")); left != 4 {
				return fmt.Sprintf("%d of 4 backups are left", left)
			}
			return ""
		}},
		{"USB disks that take turns look damaged", "is missing", func(s *site) string { return rotates(s, "key") }},
		{"the second USB disk's key locks the first out", "wrong key", func(s *site) string { return rotates(s, "other-key") }},
	})
}

// checkDiskRotation backs up to two disks that take turns at one path, and then checks, prunes and
// restores from the first disk.
func rotates(s *site, secondKey string) string {
	place := "usb-" + secondKey
	dir := s.addBackupPlace(s.A, place, "key")
	s.backUpAs(s.A, place, "sunday")
	s.backUpAs(s.A, place, "monday")
	s.must(os.Rename(dir, dir+".1"))
	s.file("other-key", "another key")
	s.addBackupPlace(s.A, place, secondKey)
	s.backUpAs(s.A, place, "tuesday")
	s.must(os.Rename(dir, dir+".2"))
	s.must(os.Rename(dir+".1", dir))
	for _, args := range [][]string{{"backup", "check", place}, {"backup", "prune", place, "--keep-last", "1"}} {
		if out, code := s.vmctl(s.A, args...); code != 0 {
			return out
		}
	}
	if out := s.backupStep(s.A, "backup", "restore", "db", "--from", place); !strings.Contains(out, "on another disk") {
		return "a restore does not say that there is a newer backup: " + out
	}
	if left := s.backupFiles(place, "snapshots/*"); len(left) != 1 {
		return fmt.Sprintf("retention has left %d backups", len(left))
	}
	return ""
}

// TestBackupsOfRelease checks that the current version and the latest release can share a
// repository that the release created. Host a is upgraded; host b stays on the release.
func TestBackupsOfRelease(t *testing.T) {
	release, err := lab.LatestRelease.Binary(t.Context(), "../../..")
	if err != nil {
		t.Fatal(err)
	}
	var records []string
	provoke(t, today, func(s *site) {
		s.A.Upgrade(release)
		s.B.Upgrade(release)
		s.must(s.Form(s.t.Context()))
		s.backupStep(s.A, "vm", "create", "db", "--memory", "32M", "--disk", "1M")
		s.addBackupPlace(s.A, "nas", "key")
		for _, word := range []string{"first", "second", "third", "fourth"} {
			records = append(records, s.backUpAs(s.A, "nas", word))
		}
		s.must(os.CopyFS(filepath.Join(s.dir, "copy"), os.DirFS(filepath.Join(s.dir, "nas"))))
		s.backupStep(s.A, "backup", "rm", "db", s.backupsOn(s.A)[0].ID) // its data remains until the next prune
		s.restart(s.A, func() { s.A.Upgrade(today) })
	}, []fault{
		{what: "a record is missing in a copy without a catalog", try: func(s *site) string {
			s.addBackupPlace(s.A, "copy", "key")
			defer s.backupStep(s.A, "backup", "place", "rm", "copy")
			for _, record := range s.backupFiles("copy", "snapshots/*") {
				if wrong := s.noticesMissing(s.A, "copy", record); wrong != "" {
					return wrong
				}
			}
			s.backupStep(s.A, "backup", "check", "copy")
			s.must(os.Remove(s.backupFiles("copy", "snapshots/*")[0]))
			s.backupStep(s.A, "backup", "check", "copy", "--accept-loss")
			return says("1.0 MiB freed", "backup", "prune", "copy")(s)
		}},
		{what: "the upgraded host uses the release's backups as its own", try: func(s *site) string {
			s.backupStep(s.A, "backup", "check", "nas", "--read-data")
			s.backUpAs(s.A, "nas", "fifth")
			s.backupStep(s.A, "backup", "prune", "nas", "--keep-last", "3")
			list := s.backupsOn(s.A)
			if len(list) != 3 || list[0].Foreign || list[0].Origin != "lab" || s.restoredWord(s.A, "--id", list[0].ID) != "third" {
				return fmt.Sprintf("the backups are %+v", list)
			}
			return s.noticesMissing(s.A, "nas", records[2])
		}},
		{what: "the release uses what the upgraded host has written", try: func(s *site) string {
			if wrong := s.within(soon, func() string { return hears(s) }); wrong != "" {
				return wrong
			}
			s.backupStep(s.B, "backup", "check", "nas", "--read-data")
			s.backupStep(s.B, "backup", "restore", "db", "--as", "clone")
			s.backupStep(s.B, "backup", "run", "clone", "--to", "nas")
			s.backupStep(s.B, "backup", "prune", "nas", "--keep-last", "1")
			if wrong := works("backup", "check", "nas", "--read-data")(s); wrong != "" { // backups pruned by the release must not count as lost
				return wrong
			}
			s.backupStep(s.A, "backup", "prune", "nas")
			if list := s.backupsOn(s.A); len(list) != 2 || list[0].Foreign || list[1].Foreign || s.restoredWord(s.A) != "fifth" {
				return fmt.Sprintf("the backups are %+v", list)
			}
			return ""
		}},
	})
}

func (s *site) backupsOn(h *lab.Host) []api.Backup {
	s.t.Helper()
	list, err := api.BackupClient{Client: h.API()}.List(s.t.Context(), "")
	s.must(err)
	return list.Backups
}
