package writers

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"vmctl/store/needtest"
)

func TestWriteOfAnotherProcessIsSeenAmongOwnWrites(t *testing.T) {
	needtest.Root(t)
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	watched := func() (*os.File, *Watch) {
		file, err := os.Create(filepath.Join(t.TempDir(), "image"))
		must(err)
		t.Cleanup(func() { file.Close() })
		w, err := Start(file)
		must(err)
		t.Cleanup(w.Stop)
		return file, w
	}
	file, w := watched()
	_, untouched := watched()

	_, err := file.WriteString("own")
	must(err)
	must(exec.Command("cat", file.Name()).Run())
	if w.HasOtherWriter() {
		t.Fatal("an own write or another's read counts")
	}

	must(exec.Command("sh", "-c", `echo other >>"$0"`, file.Name()).Run())
	_, err = file.WriteString("own")
	must(err)
	if untouched.HasOtherWriter() || !w.HasOtherWriter() {
		t.Errorf("the written file reports %v, and the untouched one %v", w.HasOtherWriter(), untouched.HasOtherWriter())
	}
}
