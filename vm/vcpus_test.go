package vm

import "testing"

func TestIsAsleep(t *testing.T) {
	for stat, want := range map[string]bool{"7 (CPU 0/KVM) S 1 7": true, "7 (CPU 0/KVM) R 1 7": false, "7 (vm-a) S (b) R 1": false, "7 (vm-a) D 1": false, "": false} {
		if isAsleep([]byte(stat)) != want {
			t.Errorf("%q: want asleep %t", stat, want)
		}
	}
}
