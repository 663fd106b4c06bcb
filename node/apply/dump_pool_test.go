package apply_test

import (
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/apply"
	"vmctl/vm/specs"
)

func TestDiskFromBeforeTheDefaultPoolStaysLocal(t *testing.T) {
	useFilledSite(t, specs.Spec{Name: "db", Disks: []specs.Disk{{Name: "disk0", Size: specs.GiB}}})
	siteReplies["/v1/vms/db-uuid"] = `{"name": "db", "disks": [{"name": "disk0", "pool": "local"}]}`

	for pools, wantsPool := range map[string]bool{siteReplies["/v1/pools"]: true, `[{"name": "local", "node": "a", "default": true}]`: false} {
		siteReplies["/v1/pools"] = pools
		dump, err := apply.NewDump(t.Context(), api.NewRemoteClient("a", &site{t: t}))
		if err != nil {
			t.Fatal(err)
		}

		for _, file := range dump.Files {
			if file.Name == "guest-db.yaml" && strings.Contains(file.Text, "pool: local") != wantsPool {
				t.Errorf("with the pools %s, the guest is\n%s", pools, file.Text)
			}
		}
	}
}
