package hardware

import (
	"fmt"
	"path/filepath"
	"testing"

	"vmctl/node/api"
	"vmctl/node/events/eventstest"
	"vmctl/node/records"
	"vmctl/vm/specs"
)

func TestVirtualIPIsReservedButNotItsBackends(t *testing.T) {
	db := eventstest.OpenDB(t, filepath.Join(t.TempDir(), "db"))
	defer db.Close()
	shop := api.LoadBalancedService{Name: "shop", Address: "192.168.1.80/24", Bridge: "br0", To: []string{"192.168.1.81"}}
	if err := records.NewSharedSettings[api.LoadBalancedService](db, records.KindService, func() {}).Set(shop.Name, &shop); err != nil {
		t.Fatal(err)
	}

	onBridge := map[string][]specs.LinkAddress{"br0": {{Prefix: "192.168.1.2/24"}}}
	err := reserveVirtualIPs(onBridge, db)
	if got := fmt.Sprint(onBridge); err != nil || got != "map[br0:[{192.168.1.2/24 0} {192.168.1.80/24 0}]]" {
		t.Errorf("reserved %s: %v", got, err)
	}
}
