package node

import (
	"errors"
	"sync"

	"vmctl/node/api"
	"vmctl/vm/memory"
	"vmctl/vm/uffd"
)

// dirtyTrackingSelector validates the dirty-tracking setting and returns a function that picks the
// userfaultfd mode for finding dirty guest pages. If that function returns an error, dirty pages
// are found by hashing guest memory instead.
func dirtyTrackingSelector(setting string) (func() (uffd.WriteFaultMode, error), error) {
	switch setting {
	case "", "auto":
		return uffd.SupportedMode, nil
	case string(uffd.Sync):
		return sync.OnceValues(func() (uffd.WriteFaultMode, error) {
			if err := uffd.SelfTest(uffd.Sync); err != nil {
				return "", err
			}
			return uffd.Sync, nil
		}), nil
	case memory.TrackingByHashing:
		return func() (uffd.WriteFaultMode, error) {
			return "", errors.New("the dirty-tracking setting selects hashing")
		}, nil
	}
	return nil, api.Errorf(api.Usage, "--dirty-tracking %q: use auto, %s or %s", setting, uffd.Sync, memory.TrackingByHashing)
}
