package vm

import (
	"errors"
	"fmt"
	"os"

	"vmctl/vm/cloudinit"
	"vmctl/vm/specs"
)

// seedArguments returns the QEMU arguments of the cloud-init seed disk. It is the last disk on the
// bus, so it does not change the other disks' names in the guest.
func seedArguments(s specs.Spec, l Layout) []string {
	if s.CloudInit == nil {
		return nil
	}
	return []string{
		"-blockdev", "driver=file,node-name=seed,filename=" + escapeOption(l.CloudInitSeedPath()) + ",read-only=on",
		"-device", rootBusDevice(specs.DriverVirtioBlk, "seed0", slotSeed) + ",drive=seed,num-queues=1,serial=cloud-init" + queueOptions(s),
	}
}

// WriteCloudInitSeed writes the cloud-init seed disk of a guest that is running or about to start
// on this host. The file is overwritten in place, so a running guest sees the new content at its
// next boot.
func WriteCloudInitSeed(s specs.Spec, l Layout) (err error) {
	if s.CloudInit == nil {
		return nil
	}
	guest := cloudinit.GuestIdentity{UUID: s.UUID, Name: s.Name}
	for _, n := range s.NICs {
		guest.MACs = append(guest.MACs, n.MAC)
	}
	image, err := s.CloudInit.BuildSeedISO(guest)
	if err != nil {
		return fmt.Errorf("write the disk for cloud-init: %w", err)
	}
	// Try without O_CREATE first. With fs.protected_regular, which Debian enables, not even root
	// can use that flag on a file of the sandbox's user.
	file, err := os.OpenFile(l.CloudInitSeedPath(), os.O_WRONLY, 0)
	if errors.Is(err, os.ErrNotExist) {
		file, err = os.OpenFile(l.CloudInitSeedPath(), os.O_CREATE|os.O_WRONLY, 0o600)
	}
	if err != nil {
		return fmt.Errorf("write the disk for cloud-init: %w", err)
	}
	_, err = file.WriteAt(image, 0)
	return errors.Join(err, file.Close())
}
