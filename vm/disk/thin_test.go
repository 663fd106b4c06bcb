package disk

import "testing"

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
