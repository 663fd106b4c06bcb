package site

import (
	"log/slog"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/vm/parse"
)

// A member that has never run this code has received the records like any shared setting that it does not know.
func TestUpgradedHostNotifiesButKeepsItsConsoleOff(t *testing.T) {
	db, err := store.Open(filepath.Join(t.TempDir(), "db"), store.Options{Schema: records.Schema, Log: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()

	other := hostRecord{Node: "a", ID: "1", Notify: events.NotifyConfig{{Syslog: true}}, Console: &api.ConsoleOptions{Listen: ":7443"}}
	err = records.NewSharedSettings[hostRecord](db, records.KindHost, func() {}).Set(other.key(), &other)
	if err != nil {
		t.Fatal(err)
	}
	err = db.Update(func(tx *store.Tx) error {
		_, err := cluster.MembershipTable.Put(tx, store.SingletonKey, cluster.MembershipRecord{})
		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	settings, err := Load(db, "b", File{})
	if err != nil || len(settings.Notify()) != 1 || len(settings.Consoles()) != 0 {
		t.Errorf("the targets are %v, and the consoles %v: %v", settings.Notify(), settings.Consoles(), err)
	}
}

func TestOnlyAnEmptyListSilencesAHost(t *testing.T) {
	others := []hostRecord{{Notify: events.NotifyConfig{{Syslog: true}}}}
	for text, want := range map[string]int{"name: b": 1, "notify:": 1, "notify: []": 0} {
		var file struct {
			Name   string              `yaml:"name"`
			Notify events.NotifyConfig `yaml:"notify"`
		}
		err := parse.DecodeYAML([]byte(text), &file, parse.ErrorHints{})
		if got := effectiveNotify(file.Notify, others); err != nil || len(got) != want {
			t.Errorf("with %q, the targets are %v: %v", text, got, err)
		}
	}
}

func TestSyslogAloneDoesNotSilenceTheSite(t *testing.T) {
	syslog := events.NotifyConfig{{Syslog: true, Least: "alarm"}}
	gone := hostRecord{Node: "a", Notify: events.NotifyConfig{{Syslog: true}, {Exec: "/usr/local/sbin/page-me"}}}
	want := events.NotifyConfig{syslog[0], gone.Notify[1]}

	for _, node := range []string{"a", "b"} { // its replacement, and another host that has just got that target
		after := afterHost(gone, hostRecord{Node: node, Notify: syslog}, node == "b", time.Now())
		if got := effectiveNotify(syslog, []hostRecord{after}); !slices.Equal(got, want) {
			t.Errorf("%s has the targets %+v", node, got)
		}
	}
}
