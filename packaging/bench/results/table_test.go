package results

import "testing"

func TestVersionIsPublishedWithoutItsCommit(t *testing.T) {
	table := New("times", "time")
	table.Add(1)

	for built, published := range map[string]string{
		"0.4.0":                              "0.4.0",
		"0.4.0+dev":                          "0.4.0+dev",
		"0.4.0+dev.20260203040506.gabc12345": "0.4.0+dev",
		"0.4.0+dev.20260203040506.gabc12345.dirty": "0.4.0+dev",
	} {
		file, err := table.CSV(built)
		want := "time,version\n1," + published + "\n"
		if err != nil || string(file) != want {
			t.Errorf("the table of %s is %q (%v), want %q", built, file, err, want)
		}
	}
}
