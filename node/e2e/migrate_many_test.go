//go:build long

package e2e

import (
	"flag"
)

var (
	manyGuests       = flag.Int("many.guests", 3, "empty a host of so many guests")
	manyUsedMiB      = flag.Int64("many.used", 32, "of the 10 GiB of each guest's disk, use so many MiB")
	largeGuestMemory = flag.String("many.memory", "1G", "move a guest with so much memory, which it does not use")
)
