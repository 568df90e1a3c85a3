//! The target for HL7 v2 messages.

use pacsvault_gateway::hl7;

use crate::target::to_seeds;

pub fn message_seeds() -> Vec<Vec<u8>> {
    let seeds: [&[u8]; 3] = [
        b"MSH|^~\\&|HIS|A|PV|B|20260101||ADT^A08|1|P|2.3.1||||||8859/1\rEVN|A08\r\
          PID|||1^^^A&1.2&ISO^MR~2^^^^SS||M\\XFC\\ller^J\xf6rg\\T\\^^Jr^Dr^^L||198002141230|\"\"\r",
        b"MSH|^~\\&|HIS||||||ADT^A40^ADT_A39|2|P|2.5.1||||||UNICODE UTF-8\r\
          PID|||1^^^A~2^^^B||Doe^Jo\rMRG|3^^^A~4^^^B\rPID|||5\rMRG|6\r",
        b"MSH#*!?+#HIS######ADT*A47#3#P#2.5######!ISO IR87\n\
          PID###1##\x1b$B;3ED\x1b(B******L*I!Yamada******L*A\nMRG#2\n",
    ];
    to_seeds(&seeds)
}

pub fn hl7_message(input: &[u8]) -> bool {
    hl7::fuzzing::message(input)
}
