package node

import (
	"fmt"
	"testing"
	"time"

	"vmctl/node/replication"
)

func TestDivergedDiskPolicy(t *testing.T) {
	for _, c := range []struct {
		config Config
		want   replication.DivergedDiskRetentionPolicy
		wrong  bool
	}{
		{config: Config{}, want: replication.DivergedDiskRetentionPolicy{KeepNewest: 2}},
		{config: Config{KeptCopies: "4"}, want: replication.DivergedDiskRetentionPolicy{KeepNewest: 4}},
		{config: Config{KeptCopies: "0", KeptFor: time.Minute}, want: replication.DivergedDiskRetentionPolicy{KeepNewest: 0, MinAge: time.Minute}},
		{config: Config{KeptCopies: "all"}, want: replication.DivergedDiskRetentionPolicy{KeepNewest: -1}},
		{config: Config{KeptCopies: "-1"}, wrong: true},
		{config: Config{KeptCopies: "some"}, wrong: true},
		{config: Config{KeptFor: -time.Second}, wrong: true},
	} {
		got, err := c.config.divergedDiskPolicy()
		if c.wrong != (err != nil) || err == nil && got != c.want {
			t.Errorf("%+v: %s, %v", c.config, fmt.Sprint(got), err)
		}
	}
}
