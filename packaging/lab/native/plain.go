package native

import "path/filepath"

// Plain returns the command of a QEMU that runs the guest without vmctl, with 64 MiB of memory. The raw
// image becomes the block node "disk". QEMU's other files go into dir.
func Plain(kernel, image, dir string) (Guest, []string) {
	return plain(kernel, image, dir, "virtio-blk-pci")
}

// PlainSATA is like Plain with a SATA disk.
func PlainSATA(kernel, image, dir string) (Guest, []string) {
	return plain(kernel, image, dir, "ide-hd,bus=ide.0")
}

func plain(kernel, image, dir, device string) (Guest, []string) {
	guest := Guest{RAMFile: filepath.Join(dir, "memory"), SerialSocket: filepath.Join(dir, "serial")}
	return guest, []string{
		"qemu-system-x86_64", "-nodefaults", "-display", "none", "-machine", "q35,memory-backend=ram", "-accel", "tcg", "-m", "64M", "-kernel", kernel,
		"-object", "memory-backend-file,id=ram,share=on,size=64M,align=2M,mem-path=" + guest.RAMFile,
		"-serial", "unix:" + guest.SerialSocket + ",server=on,wait=off",
		"-blockdev", "raw,node-name=disk,file.driver=file,file.filename=" + image, "-device", device + ",drive=disk",
	}
}
