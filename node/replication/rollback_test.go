package replication

import (
	"testing"

	"vmctl/node/records"
	"vmctl/node/replication/mirror"
	"vmctl/node/replication/replica"
	"vmctl/vm/boottime"
	"vmctl/vm/specs"
)

func TestMayResume(t *testing.T) {
	for name, c := range map[string]struct {
		own                      string
		isRound, rollsBack, want bool
	}{
		"a failover with resume":                   {own: specs.ProtectResume, rollsBack: true, want: true},
		"a failover with ft":                       {own: specs.ProtectFT, rollsBack: true, want: true},
		"a round, although the record says resume": {own: specs.ProtectResume, isRound: true, rollsBack: true},
		"a round of an idle guest":                 {own: specs.ProtectRestart, isRound: true},
		"an unmarked round with restart":           {own: specs.ProtectRestart, rollsBack: true},
		"an unmarked round with none":              {own: specs.ProtectNone, rollsBack: true},
		"a switchover with restart":                {own: specs.ProtectRestart, want: true},
		"a switchover with none":                   {own: specs.ProtectNone, want: true},
	} {
		if got := mayResume(specs.Protection{Level: c.own}, replica.Checkpoint{IsMigrationRound: c.isRound}, c.rollsBack); got != c.want {
			t.Errorf("%s: %t", name, got)
		}
	}
	for level, want := range map[string]bool{specs.ProtectNone: false, specs.ProtectRestart: false, specs.ProtectResume: true, specs.ProtectFT: false} {
		if got := mayResumePrevious(specs.Protection{Level: level}); got != want {
			t.Errorf("the previous checkpoint with %s: %t", level, got)
		}
	}
}

func TestKeptByBoot(t *testing.T) {
	for name, c := range map[string]struct {
		bootID  string
		earlier *records.Takeover
		content mirror.ReplicaConsistency
		want    records.KeptWrites
	}{
		"in sync":                   {bootID: (boottime.Boot{}).ID(), content: mirror.ReplicaConsistency{Consistent: true}, want: records.KeptAll},
		"flushed before a reboot":   {content: mirror.ReplicaConsistency{Consistent: true}, want: records.KeptAll},
		"written up to a power cut": {content: mirror.ReplicaConsistency{Unflushed: true}, want: records.KeptUnknown},
		"in a resync":               {bootID: (boottime.Boot{}).ID(), content: mirror.ReplicaConsistency{HasPreResyncContent: true}, want: records.KeptUnknown},
		"after a failed resume": {
			bootID: (boottime.Boot{}).ID(), earlier: &records.Takeover{Kept: records.KeptToCheckpoint},
			content: mirror.ReplicaConsistency{Consistent: true}, want: records.KeptToCheckpoint,
		},
	} {
		if got := keptByBoot(records.LocalState{Disks: diskSizes(kib), BootID: c.bootID, Takeover: c.earlier}, (boottime.Boot{}).ID(), c.content); got != c.want {
			t.Errorf("%s: %q, want %q", name, got, c.want)
		}
	}
}
