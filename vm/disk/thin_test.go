package disk

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestParseThinPool(t *testing.T) {
	for text, valid := range map[string]bool{
		"vg/pool": true, "my-vg.1/data_2": true,
		"vg": false, "vg/": false, "vg/pool/more": false, "-vg/pool": false, "vg/..": false, "vg/a b": false,
	} {
		pool, err := ParseThinPool(text)
		if (err == nil) != valid {
			t.Errorf("%q: %v", text, err)
		}
		if dir := pool.LinkDir("/state"); valid && (storeOf(dir+"/disk.raw") != pool || IsThinVolume(dir) || IsThinVolume(dir+"/disk.raw.undo/1")) {
			t.Errorf("%q: exactly the entries of %s must be volumes", text, dir)
		}
	}
}

func TestThinPoolFreeSpace(t *testing.T) {
	for _, c := range []struct {
		data, metadata string
		want           int64
	}{{"25.00", "50.00", 750}, {"25.00", "95.00", 50}, {"100.00", "95.00", 0}} {
		if got := (logicalVolume{Size: 1000, Data: c.data, Metadata: c.metadata}).free(); got != c.want {
			t.Errorf("%+v: got %d", c, got)
		}
	}
}

// TestInactivePoolWithoutModule runs against tools that behave as in the packaged service: modprobe is refused,
// and LVM activates nothing until systemd has loaded the module. No kernel has that module.
func TestInactivePoolWithoutModule(t *testing.T) {
	for name, c := range map[string]struct{ systemctl, wantError string }{
		"systemd loads it": {`[ "$*" = "start modprobe@dm_made_up.service" ] && : >"${0%/*}/loaded"`, ""},
		"nothing loads it": {"exit 1", "dm_made_up"},
	} {
		dir := t.TempDir()
		t.Setenv("PATH", dir)
		for program, script := range map[string]string{
			"systemctl": c.systemctl,
			"modprobe":  "echo 'Operation not permitted' >&2; exit 1",
			"lvm": `case "$*" in
lvs*lv_modules*) echo '{"report":[{"lv":[{"lv_name":"pool","lv_attr":"twi---tz--","lv_modules":"made-up"}]}]}';;
lvs*) echo '{"report":[{"lv":[{"lv_name":"pool","lv_attr":"twi---tz--"}]}]}';;
lvchange*) [ -e "${0%/*}/loaded" ];;
esac`,
		} {
			if err := os.WriteFile(filepath.Join(dir, program), []byte("#!/bin/sh\n"+script+"\n"), 0o755); err != nil {
				t.Fatal(err)
			}
		}
		_, err := ThinPool{"unloaded", "pool"}.Inspect(t.Context(), dir+"/links")
		if (err == nil) != (c.wantError == "") || err != nil && !strings.Contains(err.Error(), c.wantError) {
			t.Errorf("%s: %v", name, err)
		}
	}
}
