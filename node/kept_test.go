package node

import (
	"fmt"
	"testing"
	"time"

	"vmctl/node/replication"
)

func TestKeptPolicy(t *testing.T) {
	const day = 24 * time.Hour
	for _, c := range []struct {
		config Config
		want   replication.KeptPolicy
		wrong  bool
	}{
		{config: Config{}, want: replication.KeptPolicy{Newest: 2, Least: 7 * day}},
		{config: Config{KeptCopies: "4"}, want: replication.KeptPolicy{Newest: 4, Least: 7 * day}},
		{config: Config{KeptCopies: "0", KeptFor: time.Minute}, want: replication.KeptPolicy{Newest: 0, Least: time.Minute, Any: true}},
		{config: Config{KeptCopies: "all"}, want: replication.KeptPolicy{Newest: -1, Least: 7 * day}},
		{config: Config{KeptCopies: "-1"}, wrong: true},
		{config: Config{KeptCopies: "some"}, wrong: true},
		{config: Config{KeptFor: -time.Second}, wrong: true},
	} {
		got, err := c.config.keptPolicy()
		if c.wrong != (err != nil) || err == nil && got != c.want {
			t.Errorf("%+v: %s, %v", c.config, fmt.Sprint(got), err)
		}
	}
}
