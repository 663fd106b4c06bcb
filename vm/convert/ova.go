package convert

import (
	"archive/tar"
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/xml"
	"fmt"
	"hash"
	"io"
	"math"
	"time"
)

const tarBlockSize = 512

func roundUpToTarBlock(size int64) int64 {
	return (size + tarBlockSize - 1) / tarBlockSize * tarBlockSize
}

// ovaMember is a file in an OVA archive.
type ovaMember struct {
	name     string
	at, size int64 // offset and length of the contents
}

// writeHeader writes the tar header that precedes the member's contents.
func (m ovaMember) writeHeader(out io.WriterAt, now time.Time) error {
	format := tar.FormatUSTAR
	if m.size >= 8<<30 { // the USTAR size limit
		format = tar.FormatGNU
	}
	var head bytes.Buffer
	if err := tar.NewWriter(&head).WriteHeader(&tar.Header{Name: m.name, Size: m.size, Mode: 0o644, ModTime: now, Format: format}); err != nil {
		return err
	}
	if head.Len() != tarBlockSize {
		return fmt.Errorf("the name %q is too long for an OVA", m.name)
	}
	_, err := out.WriteAt(head.Bytes(), m.at-tarBlockSize)
	return err
}

// WriteOVA writes g as an OVA. Each of its disks must have File and Size set. writeDisk writes disk
// i as a VMDK and returns the number of bytes written.
func WriteOVA(out io.WriterAt, g SourceGuest, writeDisk func(i int, to io.Writer) (written int64, err error)) error {
	now, lengths, sums := time.Now().Truncate(time.Second), make([]int64, len(g.Disks)), make([]hash.Hash, len(g.Disks)+1)
	for i := range lengths {
		// The OVF descriptor precedes the disks but states their file sizes, which are not known
		// yet. Reserve room for the longest possible numbers.
		lengths[i] = math.MaxInt64
	}
	descriptorFile := ovaMember{name: g.Name + ".ovf", at: tarBlockSize, size: int64(len(buildOVF(g, lengths)))}
	manifest := ovaMember{name: g.Name + ".mf", at: descriptorFile.at + roundUpToTarBlock(descriptorFile.size) + tarBlockSize}
	for i := range sums {
		sums[i] = sha256.New()
	}
	manifest.size = int64(len(buildManifest(descriptorFile.name, g, sums)))
	end := manifest.at + roundUpToTarBlock(manifest.size)
	for i, d := range g.Disks {
		m := ovaMember{name: d.File, at: end + tarBlockSize}
		to := bufio.NewWriterSize(io.NewOffsetWriter(out, m.at), 1<<20)
		size, err := writeDisk(i, io.MultiWriter(to, sums[i+1]))
		if err == nil {
			err = to.Flush()
		}
		if err != nil {
			return err
		}
		m.size, lengths[i] = size, size
		if err := m.writeHeader(out, now); err != nil {
			return err
		}
		end = m.at + roundUpToTarBlock(size)
	}
	text := buildOVF(g, lengths)
	text = append(text, bytes.Repeat([]byte{'\n'}, int(descriptorFile.size)-len(text))...)
	_, _ = sums[0].Write(text)
	for _, part := range []struct {
		ovaMember
		content []byte
	}{{descriptorFile, text}, {manifest, buildManifest(descriptorFile.name, g, sums)}} {
		if err := part.writeHeader(out, now); err != nil {
			return err
		}
		if _, err := out.WriteAt(part.content, part.at); err != nil {
			return err
		}
	}
	_, err := out.WriteAt(make([]byte, 2*tarBlockSize), end)
	return err
}

func buildManifest(descriptorName string, g SourceGuest, sums []hash.Hash) []byte {
	var out bytes.Buffer
	fmt.Fprintf(&out, "SHA256(%s)= %s\n", descriptorName, hex.EncodeToString(sums[0].Sum(nil)))
	for i, d := range g.Disks {
		fmt.Fprintf(&out, "SHA256(%s)= %s\n", d.File, hex.EncodeToString(sums[i+1].Sum(nil)))
	}
	return out.Bytes()
}

func escapeXML(text string) string {
	var out bytes.Buffer
	_ = xml.EscapeText(&out, []byte(text)) // writing to a buffer cannot fail
	return out.String()
}

// buildOVF returns an OVF descriptor of g that VMware, VirtualBox and virt-v2v accept.
// diskFileSizes holds the size of each disk file. VMware requires the elements of an item in
// alphabetical order.
func buildOVF(g SourceGuest, diskFileSizes []int64) []byte {
	var out bytes.Buffer
	line := func(format string, args ...any) { fmt.Fprintf(&out, format+"\n", args...) }
	line(`<?xml version="1.0" encoding="UTF-8"?>`)
	line(`<Envelope xmlns="http://schemas.dmtf.org/ovf/envelope/1" xmlns:ovf="http://schemas.dmtf.org/ovf/envelope/1" ` +
		`xmlns:rasd="http://schemas.dmtf.org/wbem/wscim/1/cim-schema/2/CIM_ResourceAllocationSettingData" ` +
		`xmlns:vmw="http://www.vmware.com/schema/ovf" ` +
		`xmlns:vssd="http://schemas.dmtf.org/wbem/wscim/1/cim-schema/2/CIM_VirtualSystemSettingData">`)
	line(`  <References>`)
	for i, d := range g.Disks {
		line(`    <File ovf:href="%s" ovf:id="file%d" ovf:size="%d"/>`, escapeXML(d.File), i+1, diskFileSizes[i])
	}
	line(`  </References>`)
	line(`  <DiskSection>`)
	line(`    <Info>Virtual disks</Info>`)
	for i, d := range g.Disks {
		line(`    <Disk ovf:capacity="%d" ovf:capacityAllocationUnits="byte" ovf:diskId="vmdisk%d" ovf:fileRef="file%d" `+
			`ovf:format="http://www.vmware.com/interfaces/specifications/vmdk.html#streamOptimized"/>`, d.Size, i+1, i+1)
	}
	line(`  </DiskSection>`)
	line(`  <NetworkSection>`)
	line(`    <Info>Logical networks</Info>`)
	named := map[string]bool{}
	for _, n := range g.NICs {
		if !named[n.Network] {
			line(`    <Network ovf:name="%s"><Description>%s</Description></Network>`, escapeXML(n.Network), escapeXML(n.Network))
		}
		named[n.Network] = true
	}
	line(`  </NetworkSection>`)
	line(`  <VirtualSystem ovf:id="%s">`, escapeXML(g.Name))
	line(`    <Info>A virtual machine</Info>`)
	line(`    <Name>%s</Name>`, escapeXML(g.Name))
	if g.IsWindows() {
		line(`    <OperatingSystemSection ovf:id="1" vmw:osType="windows8_64Guest">`) // a Windows type that the declared VMware hardware version knows
	} else {
		line(`    <OperatingSystemSection ovf:id="102" vmw:osType="otherGuest64">`)
	}
	line(`      <Info>The installed operating system</Info>`)
	line(`    </OperatingSystemSection>`)
	line(`    <VirtualHardwareSection>`)
	line(`      <Info>Virtual hardware</Info>`)
	line(`      <System><vssd:ElementName>Virtual Hardware Family</vssd:ElementName><vssd:InstanceID>0</vssd:InstanceID>`+
		`<vssd:VirtualSystemIdentifier>%s</vssd:VirtualSystemIdentifier>`+
		`<vssd:VirtualSystemType>vmx-10</vssd:VirtualSystemType></System>`, escapeXML(g.Name))
	line(`      <Item><rasd:AllocationUnits>hertz * 10^6</rasd:AllocationUnits><rasd:Description>Number of virtual CPUs</rasd:Description>`+
		`<rasd:ElementName>%d virtual CPUs</rasd:ElementName><rasd:InstanceID>1</rasd:InstanceID>`+
		`<rasd:ResourceType>3</rasd:ResourceType><rasd:VirtualQuantity>%d</rasd:VirtualQuantity></Item>`, g.CPUs, g.CPUs)
	memory := (g.Memory + 1<<20 - 1) >> 20
	line(`      <Item><rasd:AllocationUnits>byte * 2^20</rasd:AllocationUnits><rasd:Description>Memory size</rasd:Description>`+
		`<rasd:ElementName>%d MB of memory</rasd:ElementName><rasd:InstanceID>2</rasd:InstanceID>`+
		`<rasd:ResourceType>4</rasd:ResourceType><rasd:VirtualQuantity>%d</rasd:VirtualQuantity></Item>`, memory, memory)
	line(`      <Item><rasd:Address>0</rasd:Address><rasd:Description>SATA controller</rasd:Description>` +
		`<rasd:ElementName>SATA controller 0</rasd:ElementName><rasd:InstanceID>3</rasd:InstanceID>` +
		`<rasd:ResourceSubType>vmware.sata.ahci</rasd:ResourceSubType><rasd:ResourceType>20</rasd:ResourceType></Item>`)
	id := 4
	for i := range g.Disks {
		line(`      <Item><rasd:AddressOnParent>%d</rasd:AddressOnParent><rasd:ElementName>Hard disk %d</rasd:ElementName>`+
			`<rasd:HostResource>ovf:/disk/vmdisk%d</rasd:HostResource><rasd:InstanceID>%d</rasd:InstanceID>`+
			`<rasd:Parent>3</rasd:Parent><rasd:ResourceType>17</rasd:ResourceType></Item>`, i, i+1, i+1, id)
		id++
	}
	for i, n := range g.NICs {
		line(`      <Item><rasd:Address>%s</rasd:Address><rasd:AddressOnParent>%d</rasd:AddressOnParent>`+
			`<rasd:AutomaticAllocation>true</rasd:AutomaticAllocation><rasd:Connection>%s</rasd:Connection>`+
			`<rasd:ElementName>Network adapter %d</rasd:ElementName><rasd:InstanceID>%d</rasd:InstanceID>`+
			`<rasd:ResourceSubType>E1000</rasd:ResourceSubType><rasd:ResourceType>10</rasd:ResourceType></Item>`,
			n.MAC, i+7, escapeXML(n.Network), i+1, id)
		id++
	}
	line(`      <vmw:Config ovf:required="false" vmw:key="firmware" vmw:value="%s"/>`, map[bool]string{true: "efi", false: "bios"}[g.Firmware == UEFI])
	line(`    </VirtualHardwareSection>`)
	line(`  </VirtualSystem>`)
	line(`</Envelope>`)
	return out.Bytes()
}
