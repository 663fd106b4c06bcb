package vm

import (
	"errors"
	"fmt"
	"os"

	"vmctl/vm/cloudinit"
)

// seedArguments are the disk from which cloud-init sets the guest up. It is the last one on the
// bus, so that the others have the names that they have without it.
func seedArguments(s Spec, l Layout) []string {
	if s.CloudInit == nil {
		return nil
	}
	return []string{
		"-blockdev", "driver=file,node-name=seed,filename=" + escape(l.Seed()) + ",read-only=on",
		"-device", device(deviceDisk, "seed0", slotSeed) + ",drive=seed,num-queues=1,serial=cloud-init",
	}
}

// WriteSeed writes that disk for a guest that has a QEMU here, or is about to have one. Under one
// that runs it is exchanged: the guest finds the new one when it boots again.
func WriteSeed(s Spec, l Layout) (err error) {
	if s.CloudInit == nil {
		return nil
	}
	of := cloudinit.Guest{UUID: s.UUID, Name: s.Name}
	for _, n := range s.NICs {
		of.MACs = append(of.MACs, n.MAC)
	}
	image, err := s.CloudInit.Image(of)
	if err != nil {
		return fmt.Errorf("write the disk for cloud-init: %w", err)
	}
	// With fs.protected_regular, as Debian has it, not even root opens a jail's file with O_CREATE.
	file, err := os.OpenFile(l.Seed(), os.O_WRONLY, 0)
	if errors.Is(err, os.ErrNotExist) {
		file, err = os.OpenFile(l.Seed(), os.O_CREATE|os.O_WRONLY, 0o600)
	}
	if err != nil {
		return fmt.Errorf("write the disk for cloud-init: %w", err)
	}
	_, err = file.WriteAt(image, 0)
	return errors.Join(err, file.Close())
}
