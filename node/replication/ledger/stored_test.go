package ledger

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/store/releasetest"
)

func TestStoredLedgersOfTheRelease(t *testing.T) {
	generations := map[string]bool{}
	for _, host := range []string{"a", "b"} {
		dir := releasetest.V030.GuestDir(t, host, "till")
		raw, err := os.ReadFile(filepath.Join(dir, fileName))
		must(t, err)

		const checksumSize = 4
		body := raw[len(fileMagic)+checksumSize:]
		var read record
		must(t, msgpack.Unmarshal(body, &read))
		releasetest.WholeValue(t, fileName, body, read)

		l := &Ledger{opts: Options{Dir: dir, Guest: filepath.Base(dir)}}
		l.reset("")
		must(t, l.decode(raw))
		generations[l.Generation] = true
	}

	if len(generations) != 1 || generations[""] {
		t.Errorf("the hosts have the generations %v", generations)
	}
}
