package node

import (
	"fmt"
	"testing"
	"time"

	"vmctl/node/replication"
)

func TestDivergedDiskPolicy(t *testing.T) {
	const day = 24 * time.Hour
	for _, c := range []struct {
		config Config
		want   replication.DivergedDiskRetentionPolicy
		wrong  bool
	}{
		{config: Config{}, want: replication.DivergedDiskRetentionPolicy{KeepNewest: 2, MinAge: 7 * day}},
		{config: Config{KeptCopies: "4"}, want: replication.DivergedDiskRetentionPolicy{KeepNewest: 4, MinAge: 7 * day}},
		{config: Config{KeptCopies: "0", KeptFor: time.Minute}, want: replication.DivergedDiskRetentionPolicy{KeepNewest: 0, MinAge: time.Minute, MinAgeForAll: true}},
		{config: Config{KeptCopies: "all"}, want: replication.DivergedDiskRetentionPolicy{KeepNewest: -1, MinAge: 7 * day}},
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
